/** Formats numbers, durations and times: three significant digits, and always a unit. */
import { clusterNow } from "../api/clock.ts"

/** 0.0123 -> "0.012", 3.456 -> "3.46", 1234 -> "1234" */
export function short(value: number): string {
  if (!Number.isFinite(value)) return String(value)
  const size = Math.abs(value)
  if (size === 0 || size >= 100) return String(Math.round(value))
  return String(Number(value.toPrecision(size >= 1 ? 3 : 2)))
}

const BINARY = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"]
const DECIMAL = ["", "k", "M", "G", "T", "P"]

export function bytes(value: number): string {
  let index = 0
  while (Math.abs(value) >= 1000 && index < BINARY.length - 1) ((value /= 1024), index++)
  return `${short(value)} ${BINARY[index]}`
}

export const bytesPerSecond = (value: number): string => `${bytes(value)}/s`

/** Large numbers without a unit of their own; years and ports stay whole. */
export function count(value: number): string {
  if (Math.abs(value) < 10_000) return short(value)
  let index = 0
  while (Math.abs(value) >= 1000 && index < DECIMAL.length - 1) ((value /= 1000), index++)
  return short(value) + DECIMAL[index]
}

export const percent = (share: number): string =>
  `${share >= 0.1 ? Math.round(share * 100) : short(Math.round(share * 1000) / 10)} %`
export const cores = (value: number): string =>
  `${short(Number(value.toFixed(5)))} ${short(value) === "1" ? "core" : "cores"}`

/** Two units at most: "3 s", "4 min", "2 h 5 min", "3 d 4 h". */
export function duration(ms: number): string {
  const s = Math.max(0, ms) / 1000
  if (s < 1) return `${Math.round(s * 1000)} ms`
  if (s < 10 && s % 1 >= 0.05) return `${s.toFixed(1)} s`
  if (s < 60) return `${Math.floor(s)} s`
  if (s < 3600) return `${Math.floor(s / 60)} min`
  const hours = Math.floor(s / 3600)
  if (hours < 24) return two(hours, "h", Math.floor((s % 3600) / 60), "min")
  return two(Math.floor(hours / 24), "d", hours % 24, "h")
}

const two = (large: number, unit: string, rest: number, smaller: string) =>
  rest === 0 ? `${large} ${unit}` : `${large} ${unit} ${rest} ${smaller}`

const CLOCK = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" })
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" })

/** "09:15:02", with the day where it is not today's. */
export function time(ms: number, now = clusterNow()): string {
  const day = DAY.format(ms)
  return day === DAY.format(now) ? CLOCK.format(ms) : `${day} ${CLOCK.format(ms)}`
}

/** The same without seconds. */
export const minuteTime = (ms: number, now = clusterNow()): string => time(ms, now).slice(0, -3)

/** A tick of a time axis whose ticks are `step` seconds apart. Midnight is named by its day. */
export function tickLabel(ms: number, step: number): string {
  const text = clock(ms)
  return step >= 86_400 || text === "00:00:00" ? DAY.format(ms) : text.slice(0, step < 60 ? 8 : 5)
}

export const clock = (ms: number): string => CLOCK.format(ms)

/** Unlike `duration`, precise enough for an axis, and with a sign. */
function seconds(value: number): string {
  const units = [
    [86_400, "d"],
    [3600, "h"],
    [60, "min"],
    [1, "s"],
    [1e-3, "ms"],
  ] as const
  const [size, unit] = units.find(([size]) => Math.abs(value || 1) >= size) ?? [1e-6, "µs"]
  return `${short(value / size)} ${unit}`
}

export const plural = (n: number, one: string, many = `${one}s`): string => `${n} ${n === 1 ? one : many}`

/** "a", "a and b", "a, b and 3 more" */
export function listed(names: string[], most = 3): string {
  if (names.length <= 1) return names.join("")
  const shown = names.length > most ? [...names.slice(0, most - 1), `${names.length - most + 1} more`] : names
  return `${shown.slice(0, -1).join(", ")} and ${shown.at(-1)}`
}

export type Unit = "bytes" | "bytes/s" | "share" | "cores" | "rate" | "seconds" | "count"

export function withUnit(unit: Unit, value: number): string {
  switch (unit) {
    case "bytes":
      return bytes(value)
    case "bytes/s":
      return bytesPerSecond(value)
    case "share":
      return percent(value)
    case "cores":
      return cores(value)
    case "rate":
      return `${count(value)}/s`
    case "seconds":
      return seconds(value)
    case "count":
      return count(value)
  }
}
