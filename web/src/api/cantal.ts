/** cantal's API: PromQL for the whole cluster, and the processes of one node. */
import { extendGrid, type Grid, type Labels, type SeriesFound } from "./series.ts"
import { gridOf, isCoarse, type Steps, type TimeRange } from "./time-range.ts"
import { read, request, type Resource } from "./http.ts"

export type { Grid, Labels }

/** The local cantal is behind verwalter's proxy, or at the root if it serves this UI itself. */
let base = "/cantal"
export function setStandalone(): void {
  base = ""
}
export const isStandalone = (): boolean => base === ""

export type Sample = { metric: Labels; value: [number, string] }
type Vector = { resultType: "vector"; result: Sample[] }
type Scalar = { resultType: "scalar" | "string"; result: [number, string] }
type Matrix = { resultType: "matrix"; result: SeriesFound[] }
type ApiResponse<T> = {
  status: "success" | "error"
  data: T
  error?: string
  warnings?: string[]
  infos?: string[]
  missing?: { name: string; reason: string }[]
}

async function callApi<T>(
  path: string,
  parameters: Record<string, string | string[]>,
  stop?: AbortSignal,
): Promise<ApiResponse<T>> {
  const query = new URLSearchParams()
  for (const [name, value] of Object.entries(parameters)) for (const one of [value].flat()) query.append(name, one)
  const headers = { "Content-Type": "application/x-www-form-urlencoded" }
  const long = query.size > 0 && query.toString().length > 1500
  const response = long
    ? await request(`${base}/api/v1/${path}`, { method: "POST", body: query.toString(), headers, signal: stop ?? null })
    : await request(`${base}/api/v1/${path}?${query}`, { signal: stop ?? null })
  return await response.json()
}

/** An instant query. */
export function instant(query: string, every = 2000): Resource<{ samples: Sample[]; warnings: string[] }> {
  return {
    key: `instant ${query}`,
    label: "metrics",
    every,
    async load(_before, stop) {
      const { data, warnings } = await callApi<Vector | Scalar>("query", { query }, stop)
      const samples =
        data.resultType === "vector" ? data.result : [{ metric: {}, value: data.result as [number, string] }]
      return { samples, warnings: warnings ?? [] }
    },
  }
}

const REFETCHED_POINTS = 2 // the newest points may lack nodes that responded late
const POINTS_PER_REQUEST = 11_000 // the API's limit
const QUEUED_ABOVE_S = 2 * 86_400
export const QUEUED_TIMEOUT_MS = 60_000

let queue: Promise<unknown> = Promise.resolve()

/** Queries over days run one at a time: together they would make nodes miss the deadline for their part. */
function queryRange(query: string, start: number, end: number, step: number, stop?: AbortSignal) {
  const send = () =>
    callApi<Matrix>("query_range", { query, start: String(start), end: String(end), step: String(step) }, stop)
  if (end - start <= QUEUED_ABOVE_S) return send()
  const response = queue.then(send, send)
  queue = response
  return response
}

/** Evaluates queries on one grid. With `before`, only new points are fetched. */
export async function fetchGrid(queries: string[], steps: Steps, stop?: AbortSignal, before?: Grid): Promise<Grid> {
  const { start, step, count } = steps
  const end = start + (count - 1) * step
  const lastKnown = before === undefined ? start : before.start + (before.count - 1 - REFETCHED_POINTS) * step
  const from = Math.max(start, Math.min(lastKnown, end))
  const fetchPages = async (query: string) => {
    const pages = []
    for (let first = from; first <= end; first += POINTS_PER_REQUEST * step)
      pages.push(await queryRange(query, first, Math.min(end, first + (POINTS_PER_REQUEST - 1) * step), step, stop))
    return pages
  }
  const responses = await Promise.all(queries.map(fetchPages))
  const notes = (kind: "warnings" | "infos") => [...new Set(responses.flat().flatMap((page) => page[kind] ?? []))]
  const results = responses.map((pages) => pages.flatMap((page) => page.data.result))
  return { ...extendGrid(before, results, { ...steps, from, warnings: notes("warnings") }), infos: notes("infos") }
}

/** A graph's data. One that lacks a node's part is fetched whole again, so its warning lasts as long as the gap. */
export function range(queries: string[], times: TimeRange, points?: number): Resource<Grid> {
  const { step } = gridOf(times, points)
  return {
    key: `range ${JSON.stringify([times, points, queries])}`,
    label: "metrics",
    every: Math.max(Math.min(step, 30), step / 40) * 1000,
    timeout: isCoarse(times) ? QUEUED_TIMEOUT_MS : undefined,
    load(known, stop) {
      const isSparkline = points !== undefined // it shows no warnings, and has a series for every node
      const canExtend = times.span && !isCoarse(times) && (isSparkline || known?.warnings.length === 0)
      return fetchGrid(queries, gridOf(times, points), stop, canExtend ? known : undefined)
    },
  }
}

export type Process = {
  pid: number
  ppid: number
  uid: number
  name: string
  cmdline: string[]
  state: string
  threads: number
  container: string | null
  started: number
  cpu_seconds: number
  rss: number
  read_bytes: number | null
  written_bytes: number | null
}
export type Processes = { now: number; boot_time: number; processes: Process[] }
export const processes = (node: string): Resource<Processes> =>
  read("processes", `${base}/v1/processes?${new URLSearchParams({ node })}`)

export type CantalStatus = {
  name: string
  hostname: string
  version: string
  ticks: number
  interval: number
  boot_time: number
  cluster_name: string | null
}
export type Peer = {
  id: string
  hostname: string
  name: string
  addresses: string[]
  state: string
  available: boolean
  state_since: number
  last_heard: number | null
}
export const status = (): Resource<CantalStatus> => read("the status", `${base}/v1/status`)

export const receivers = (): Resource<{ receivers: unknown[] }> =>
  read("the alert receivers", `${base}/v1/alerts/receivers`)
export const peers = (): Resource<{ now: number; id: string; peers: Peer[] }> => read("peers", `${base}/v1/peers`)

/** Names for completion: of metrics, of labels, of a label's values. */
export async function names(what: "metrics" | "labels" | { values: string }, metric?: string): Promise<string[]> {
  const path =
    what === "metrics"
      ? "label/__name__/values"
      : what === "labels"
        ? "labels"
        : `label/${encodeURIComponent(what.values)}/values`
  return (await callApi<string[]>(path, metric === undefined ? {} : { "match[]": metric })).data
}
export type Metadata = Record<string, { type: string; help: string; unit: string }[]>
export const metadata = async (): Promise<Metadata> => (await callApi<Metadata>("metadata", {})).data
