/** The time range of a page, kept in its URL: `span=15 min`, or `from` and `to` as ISO 8601 times with a zone. */
import { clusterNow } from "./clock.ts"

/** Milliseconds. Either the last `span`, or fixed ends; a missing end is open. */
export type TimeRange = { span?: number; from?: number; to?: number }

export const MINUTE_MS = 60_000
export const SPANS = {
  "5 min": 300_000,
  "15 min": 900_000,
  "1 h": 3_600_000,
  "6 h": 21_600_000,
  "24 h": 86_400_000,
  "7 d": 604_800_000,
  "14 d": 1_209_600_000,
}
export type Span = keyof typeof SPANS

/** In a URL that was typed by hand, the + of a zone arrives as a space. */
export const parseTime = (params: URLSearchParams, name: string): number | undefined =>
  Date.parse((params.get(name) ?? "").replace(/(T.*) /, "$1+")) || undefined

export function parseRange(params: URLSearchParams, fallback?: Span): TimeRange {
  const [from, to] = [parseTime(params, "from"), parseTime(params, "to")]
  if (from && to && from > to) return { from: to, to: from }
  if (from || to) return { from, to }
  const name = params.get("span") ?? ""
  return { span: Object.hasOwn(SPANS, name) ? SPANS[name as Span] : fallback && SPANS[fallback] }
}

export function rangeParams({ from, to }: TimeRange) {
  const iso = (ms: number | undefined) => (ms ? new Date(ms).toISOString().replace(".000Z", "Z") : null)
  return { from: iso(from), to: iso(to), span: null }
}

export const bounds = ({ span, from, to }: TimeRange) => ({ since: span ? clusterNow() - span : from, until: to })

/** Selects the minute that contains a time. */
export const minuteParams = (at: number) => ({ at: rangeParams({ from: at - (at % MINUTE_MS) }).from })

/** Both ends of a graph's range. */
export function resolve(range: TimeRange): { from: number; to: number } {
  const to = range.to ?? clusterNow()
  return { from: range.from ?? to - (range.span ?? SPANS["1 h"]), to }
}

const POINTS = 240
const MINUTES_MAX = 21_000 // a little over two weeks
const WINDOW_MIN_S = 30 // three samples of the series that cantal reads least often

/** In seconds. */
export type Steps = { start: number; step: number; count: number }

/** The grid of a graph. cantal samples every 2 s, and archives minutes. */
export function gridOf(range: TimeRange, points = POINTS): Steps {
  const { from, to } = resolve(range)
  const seconds = Math.max(2, (to - from) / 1000)
  const fine = Math.max(2, Math.ceil(seconds / points))
  const step = fine > WINDOW_MIN_S ? Math.ceil(fine / 60) * 60 : fine
  const count = Math.floor(seconds / step) + 1
  const alignment = fine > WINDOW_MIN_S ? 1 : step // a multiple of a long step would hide the last hour
  return { start: Math.floor(to / 1000 / alignment) * alignment - (count - 1) * step, step, count }
}

export const isCoarse = (range: TimeRange): boolean => gridOf(range).step > WINDOW_MIN_S

/** The range of a graph's `rate`, in seconds. It covers the step, so that nothing falls between two points. */
export const windowOf = (range: TimeRange): number => Math.max(WINDOW_MIN_S, gridOf(range).step)

/** The ends of the minutes that cover an interval; beyond two weeks, of several minutes each. */
export function minutesOf({ from, to }: { from: number; to: number }): Steps {
  const step = 60 * Math.max(1, Math.ceil((to - from) / MINUTE_MS / MINUTES_MAX))
  const first = Math.floor(from / 1000 / step) + 1
  return { start: first * step, step, count: Math.max(1, Math.ceil(to / 1000 / step) - first + 1) }
}
