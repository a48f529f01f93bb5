/** Simulated metrics: smooth, deterministic functions of time. */
import type { Labels, Sample } from "../src/api/cantal.ts"

/** Hashes a text to a number between 0 and 1. */
export function chance(text: string): number {
  let hash = 2166136261
  for (let i = 0; i < text.length; i++) hash = Math.imul(hash ^ text.charCodeAt(i), 16777619)
  hash = Math.imul(hash ^ (hash >>> 15), 2246822507)
  return ((hash ^ (hash >>> 13)) >>> 0) / 2 ** 32
}

/** Between 0 and 1, moving slowly and a little restless. */
export function wave(name: string, at: number): number {
  const phase = chance(name) * 1000
  const slow = Math.sin(at / (170 + 200 * chance(`${name} period`)) + phase)
  const quick = Math.sin(at / 17 + phase * 3) * 0.4 + Math.sin(at / 5.3 + phase * 7) * 0.2
  return Math.min(1, Math.max(0, 0.5 + slow * 0.28 + quick * 0.22))
}

type Shape = { of: RegExp; value: (labels: Labels, at: number) => number; by?: (instance: string) => Labels[] }

const each = (name: string, values: string[]) => (instance: string) =>
  values.map((value) => ({ instance, [name]: value }))
const GIB = 2 ** 30

/** The first shape that matches the query's text is used. */
const SHAPES: Shape[] = [
  {
    of: /node_cpu_seconds_total.*by \(mode\)|by \(mode\).*node_cpu_seconds_total/,
    by: each("mode", ["user", "system", "iowait"]),
    value: ({ instance, mode }, at) =>
      2 * wave(`${instance} ${mode}`, at) * { user: 1, system: 0.35, iowait: 0.1 }[mode ?? ""]!,
  },
  { of: /node_cpu_seconds_total/, value: ({ instance }, at) => 0.08 + 0.6 * wave(`${instance} cpu`, at) ** 2 },
  {
    of: /process_cpu_seconds_total/,
    by: each("pid", ["310", "320", "330"]),
    value: ({ instance, pid }, at) => 0.2 * wave(`${instance} ${pid}`, at),
  },
  { of: /^node_memory_MemTotal_bytes/, value: () => 16 * GIB },
  {
    of: /node_memory/,
    value: ({ instance }, at) => 0.3 + 0.3 * chance(instance!) + 0.05 * wave(`${instance} memory`, at),
  },
  {
    of: /node_network_receive_bytes_total.*transmit/,
    value: ({ instance }, at) => 4e6 * wave(`${instance} net`, at) ** 3,
  },
  { of: /node_network/, value: ({ instance }, at) => 2e6 * wave(`${instance} in`, at) ** 3 },
  { of: /node_disk/, value: ({ instance }, at) => 9e6 * wave(`${instance} disk`, at) ** 4 },
  { of: /node_pressure/, value: ({ instance }, at) => 0.08 * wave(`${instance} pressure`, at) ** 4 },
  { of: /node_load1/, value: ({ instance }, at) => 3 * wave(`${instance} cpu`, at) },
  {
    of: /node_filesystem/,
    by: each("mountpoint", ["/", "/var"]),
    value: ({ instance, mountpoint }) => 0.2 + 0.5 * chance(`${instance}${mountpoint}`),
  },
  { of: /histogram_quantile/, value: ({ instance }, at) => 0.01 + 0.02 * wave(`${instance} latency`, at) },
  { of: /code=~|lithos_failures/, value: () => 0 },
  { of: /http_requests_total/, value: ({ instance }, at) => 40 + 60 * wave(`${instance} requests`, at) },
  { of: /container_cpu/, value: ({ name, instance }, at) => 0.7 * wave(`${name}${instance} cpu`, at) ** 2 },
  {
    of: /container_memory/,
    value: ({ name, instance }, at) => 90e6 * (1 + 0.2 * wave(`${name}${instance} memory`, at)),
  },
  { of: /^up\b/, value: () => 1 },
]

export const METRICS: Record<string, { type: string; help: string; unit: string }[]> = Object.fromEntries(
  [
    ["container_cpu_usage_seconds_total", "counter", "CPU time used by a container"],
    ["container_memory_working_set_bytes", "gauge", "Memory of a container that cannot be taken away"],
    ["http_requests_total", "counter", "Requests answered"],
    ["node_cpu_seconds_total", "counter", "Seconds each CPU spent in each mode"],
    ["node_disk_read_bytes_total", "counter", "Bytes read"],
    ["node_disk_written_bytes_total", "counter", "Bytes written"],
    ["node_filesystem_avail_bytes", "gauge", "Space that programs can still use"],
    ["node_load1", "gauge", "Load average of a minute"],
    ["node_memory_MemAvailable_bytes", "gauge", "Memory that can be given to programs"],
    ["node_memory_MemTotal_bytes", "gauge", "Memory of the machine"],
    ["node_network_receive_bytes_total", "counter", "Bytes received"],
    ["node_network_transmit_bytes_total", "counter", "Bytes sent"],
    ["up", "gauge", "The agent answers"],
  ].map(([name, type, help]) => [name!, [{ type: type!, help: help!, unit: "" }]]),
)

/** The series a query would have, as functions of time in seconds. No PromQL: only the names in it and `by (...)` count. */
export function series(query: string, instances: string[], containers: Labels[]): Found[] {
  const top = /^topk\((\d+),(.*)\)$/.exec(query)
  return top === null
    ? found(query, instances, containers)
    : found(top[2]!, instances, containers).slice(0, Number(top[1]))
}

type Found = { metric: Labels; at: (time: number) => number }

function found(query: string, instances: string[], containers: Labels[]): Found[] {
  const shape = SHAPES.find(({ of }) => of.test(query))
  if (shape === undefined || query.includes("manor_ingress")) return []
  const wantedInstance = /instance="((?:[^"\\]|\\.)*)"/.exec(query)?.[1]
  const here = instances.filter(
    (name) => wantedInstance === undefined || JSON.stringify(name).slice(1, -1) === wantedInstance,
  )
  const sandbox = /sandbox="([^"]*)"/.exec(query)?.[1]
  const all = /container_/.test(query)
    ? containers.filter(
        (one) => here.includes(one["instance"]!) && (sandbox === undefined || one["sandbox"] === sandbox),
      )
    : here.flatMap((instance) => shape.by?.(instance) ?? [{ instance }])
  const by = /by \(([^)]*)\)/
    .exec(query)?.[1]
    ?.split(",")
    .map((name) => name.trim())
  if (by === undefined && /^\s*(sum|avg|max|round)\s*\(/.test(query))
    return [{ metric: {}, at: (time) => all.reduce((sum, one) => sum + shape.value(one, time), 0) }]
  if (by === undefined) return all.map((metric) => ({ metric, at: (time) => shape.value(metric, time) }))
  const groups = Map.groupBy(all, (one) => JSON.stringify(by.map((name) => [name, one[name] ?? ""])))
  return [...groups].map(([key, members]) => ({
    metric: Object.fromEntries(JSON.parse(key)) as Labels,
    at: (time) => members.reduce((sum, one) => sum + shape.value(one, time), 0),
  }))
}

export const sample = (metric: Labels, time: number, value: number): Sample => ({
  metric,
  value: [time, String(value)],
})
