/** A project's requests and server errors, as the ingress has counted them. */
import { clusterNow } from "../api/clock.ts"
import { ingressCount } from "./graph-queries.ts"
import { ERROR_SHARE_MIN, type Interval, type Served } from "./incidents.ts"
import { minutesOf, resolve, type TimeRange } from "../api/time-range.ts"
import { fetchGrid, QUEUED_TIMEOUT_MS, type Grid } from "../api/cantal.ts"
import type { Resource } from "../api/http.ts"

const counts = (role: string, seconds: number, by = "") =>
  (["failed", "all"] as const).map((which) => `sum${by}(${ingressCount(role, seconds, which)})`)

/** Minute by minute: the errors of services that fail notably, all errors, and all requests. */
export function errorsAndRequests(role: string, range: TimeRange): Resource<Grid> {
  const { from, to } = resolve(range)
  return {
    key: `errors ${JSON.stringify([role, range])}`,
    label: "errors",
    every: Math.max(15_000, (to - from) / 5000),
    timeout: QUEUED_TIMEOUT_MS,
    load(_before, stop) {
      const steps = minutesOf(resolve(range))
      const [failed, all] = counts(role, steps.step, " by (daemon) ")
      const notable = `sum(${failed} >= ${ERROR_SHARE_MIN} * ${all})`
      return fetchGrid([notable, ...counts(role, steps.step)], steps, stop)
    },
  }
}

/** By service and version, the most errors first. */
export function served(role: string, { from, to }: Interval): Resource<Served[]> {
  return {
    key: `served ${JSON.stringify([role, from, to])}`,
    label: "errors by release",
    every: to > clusterNow() ? 5000 : 60_000,
    timeout: QUEUED_TIMEOUT_MS,
    async load(_before, stop) {
      const step = (to - from) / 1000
      const grid = await fetchGrid(
        counts(role, step, " by (daemon, version) "),
        { start: to / 1000, step, count: 1 },
        stop,
      )
      const rows = new Map<string, Served>()
      for (const { query, labels, values } of grid.series) {
        const { daemon: service = "", version = "" } = labels
        const key = `${service} ${version}`
        const row = rows.get(key) ?? { service, versions: version.split(","), errors: 0, requests: 0 }
        row[query === 0 ? "errors" : "requests"] = Math.round(values[0] ?? 0)
        rows.set(key, row)
      }
      return [...rows.values()].filter((row) => row.requests > 0).sort((a, b) => b.errors - a.errors)
    },
  }
}
