/** The time range of a page, kept in its URL: `span=15 min`, or `from` and `to` as ISO 8601 times with a zone. */

/** Milliseconds. Either the last `span`, or fixed ends; a missing end is open. */
export type TimeRange = { span?: number; from?: number; to?: number }

export const SPANS = { "5 min": 300_000, "15 min": 900_000, "1 h": 3_600_000, "24 h": 86_400_000 }
export type Span = keyof typeof SPANS

export function parseRange(params: URLSearchParams, fallback?: Span): TimeRange {
  // In a URL that was typed by hand, the + of a zone arrives as a space.
  const parse = (name: string) => Date.parse((params.get(name) ?? "").replace(/(T.*) /, "$1+")) || undefined
  const [from, to] = [parse("from"), parse("to")]
  if (from && to && from > to) return { from: to, to: from }
  if (from || to) return { from, to }
  const name = params.get("span") ?? ""
  return { span: Object.hasOwn(SPANS, name) ? SPANS[name as Span] : fallback && SPANS[fallback] }
}

export function rangeParams({ from, to }: TimeRange) {
  const iso = (ms: number | undefined) => (ms ? new Date(ms).toISOString().replace(".000Z", "Z") : null)
  return { from: iso(from), to: iso(to), span: null }
}

export const bounds = ({ span, from, to }: TimeRange) => ({ since: span ? Date.now() - span : from, until: to })

const POINTS = 240

/** The grid of a graph, in seconds. cantal samples every 2 s. */
export function gridOf(range: TimeRange, points = POINTS): { start: number; step: number; count: number } {
  const to = range.to ?? Date.now()
  const seconds = Math.max(2, (range.span ?? (range.from ? to - range.from : SPANS["1 h"])) / 1000)
  const step = Math.max(2, Math.ceil(seconds / points))
  const count = Math.floor(seconds / step) + 1
  return { start: (Math.floor(to / 1000 / step) - count + 1) * step, step, count }
}
