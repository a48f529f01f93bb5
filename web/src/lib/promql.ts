/** Autocompletion and unit detection for PromQL. These are heuristics on the text, not a parser. */
import type { Unit } from "./format.ts"

export type Place =
  | { is: "metric"; from: number; word: string }
  | { is: "label"; from: number; word: string; metric: string }
  | { is: "value"; from: number; word: string; metric: string; label: string }
  | null

const WORD = /[A-Za-z_:][\w:]*$/

export function placeAt(text: string, cursor: number): Place {
  const before = text.slice(0, cursor)
  const open = innermostBrace(before)
  if (open >= 0) {
    const metric = WORD.exec(before.slice(0, open))?.[0] ?? ""
    const inside = before.slice(open + 1)
    const value = /([A-Za-z_]\w*)\s*(?:=~|!~|!=|=)\s*"((?:[^"\\]|\\.)*)$/.exec(inside)
    if (value !== null)
      return { is: "value", from: cursor - value[2]!.length, word: value[2]!, metric, label: value[1]! }
    const label = /(?:^|,)\s*(\w*)$/.exec(inside)
    return label === null ? null : { is: "label", from: cursor - label[1]!.length, word: label[1]!, metric }
  }
  if (quotes(before) % 2 === 1) return null
  const by = /\b(?:by|without|on|ignoring)\s*\(([^)]*)$/.exec(before)
  if (by !== null) {
    const word = /\w*$/.exec(by[1]!)![0]
    return { is: "label", from: cursor - word.length, word, metric: "" }
  }
  const word = WORD.exec(before)?.[0] ?? ""
  if (word === "" && /[\w)\]}"]\s*$/.test(before)) return null
  return { is: "metric", from: cursor - word.length, word }
}

const quotes = (text: string): number => (text.replace(/\\./g, "").match(/"/g) ?? []).length

/** Where the braces around the end of the text begin, or -1. */
function innermostBrace(text: string): number {
  let [open, quoted] = [-1, false]
  for (let i = 0; i < text.length; i++) {
    if (quoted && text[i] === "\\") i++
    else if (text[i] === '"') quoted = !quoted
    else if (!quoted && text[i] === "{") open = i
    else if (!quoted && text[i] === "}") open = -1
  }
  return open
}

export const FUNCTIONS = [
  "abs",
  "absent",
  "avg",
  "avg_over_time",
  "bottomk",
  "ceil",
  "changes",
  "clamp_max",
  "clamp_min",
  "count",
  "count_over_time",
  "delta",
  "deriv",
  "floor",
  "histogram_quantile",
  "increase",
  "irate",
  "label_replace",
  "max",
  "max_over_time",
  "min",
  "min_over_time",
  "predict_linear",
  "quantile",
  "quantile_over_time",
  "rate",
  "resets",
  "round",
  "sort",
  "sort_desc",
  "stddev",
  "sum",
  "sum_over_time",
  "time",
  "topk",
  "vector",
]

/** Names that contain the word, prefix matches first. */
export function completions(names: string[], word: string, most: number): string[] {
  const small = word.toLowerCase()
  const begins = names.filter((name) => name.toLowerCase().startsWith(small))
  const contains = names.filter((name) => name.toLowerCase().indexOf(small) > 0)
  return [...begins, ...contains].filter((name) => name !== word).slice(0, most)
}

/** Guesses the unit from the metric names, as long as the query does not scale them. */
export function unitOf(text: string): Unit {
  const query = text.replace(/"(?:[^"\\]|\\.)*"/g, "")
  const isMean = /^[^/*]*_sum\b[^/*]*\/[^/*]*_count\b[^/*]*$/.test(query)
  if ((/[/*]/.test(query) && !isMean) || /^\s*count/.test(query)) return "count"
  const base = /_bytes/.test(query) ? "bytes" : /_seconds/.test(query) ? "seconds" : "count"
  if (isMean || query.includes("histogram_quantile")) return base
  const unit = /_(count|bucket)\b/.test(query) ? "count" : base
  if (!/\b(?:i?rate|deriv)\s*\(/.test(query)) return unit
  return unit === "bytes" ? "bytes/s" : /cpu\w*_seconds/.test(query) ? "cores" : "rate"
}
