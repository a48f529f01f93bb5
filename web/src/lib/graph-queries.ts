/**
 * The PromQL of a role's or project's graphs.
 * Each `sum` or `max` directly encloses its range function, which cantal's archive needs to be fast.
 */
import type { Unit } from "./format.ts"

/** The series of one query, and how they become lines. `by` names a label to keep. */
export type Lines = { matcher: string; combine: (operation: string, inner: string, by?: string) => string }

export const oneLine = (matcher: string): Lines => ({
  matcher,
  combine: (operation, inner, by) => `${operation}${by ? ` by (${by}) ` : ""}(${inner})`,
})

const keeping = (...labels: (string | undefined)[]) => `by (${labels.filter(Boolean).join(", ")})`

/** Also of services that no longer exist. A lithos process is SERVICE-SLOT, SERVICE-SLOT-N or cmd.SERVICE. */
export const linePerService = (sandbox: string): Lines => ({
  matcher: `sandbox=${JSON.stringify(sandbox)}`,
  combine(operation, inner, by) {
    const perProcess = `${operation} ${keeping("process", by)} (${inner})`
    const named = `label_replace(${perProcess}, "service", "$1", "process", "(?:cmd[.])?(.*?)(-[ab](-[0-9]+)?)?")`
    return `${operation} ${keeping("service", by)} (${named})`
  },
})

/** The requests that the ingress has counted in a window, or only those with an unplanned server error. */
export const ingressCount = (role: string, seconds: number, which: "all" | "failed"): string =>
  `increase(manor_ingress_requests_total{role=${JSON.stringify(role)}${which === "failed" ? ',code=~"5..",maintenance=""' : ""}}[${seconds}s])`

const ingressLatency = (role: string, seconds: number, part: string) =>
  `rate(manor_ingress_request_duration_seconds_${part}{role=${JSON.stringify(role)}}[${seconds}s])`

/** The archive omits idle request counters, but not the histogram. */
const orZero = (query: string, role: string, seconds: number) =>
  `sum by (daemon) (${query}) or 0 * sum by (daemon) (${ingressLatency(role, seconds, "count")})`

export type GraphSpec = {
  title: string
  unit: Unit // a count is per window
  query: (lines: Lines, seconds: number) => string
  ingress?: (role: string, seconds: number) => string // the same, without any help from the application
  empty?: string
}

const NO_REQUESTS = "No requests. They are counted for a domain, or from the counter http_requests_total."

export const TRAFFIC: GraphSpec[] = [
  {
    title: "Request rate",
    unit: "rate",
    query: ({ matcher, combine }, seconds) => combine("sum", `rate(http_requests_total{${matcher}}[${seconds}s])`),
    ingress: (role, seconds) =>
      orZero(`rate(manor_ingress_requests_total{role=${JSON.stringify(role)}}[${seconds}s])`, role, seconds),
    empty: NO_REQUESTS,
  },
  {
    title: "Errors (5xx)",
    unit: "count",
    query({ matcher, combine }, seconds) {
      const withStatus = (pattern: string) =>
        ["code", "status"]
          .map((label) =>
            combine("sum", `increase(http_requests_total{${matcher},${label}=~"${pattern}"}[${seconds}s])`),
          )
          .join(" or ")
      return `${withStatus("5..")} or 0 * (${withStatus(".+")})` // zero only if the requests have a status at all
    },
    ingress: (role, seconds) => orZero(ingressCount(role, seconds, "failed"), role, seconds),
    empty: NO_REQUESTS,
  },
  {
    title: "Latency, 95th percentile",
    unit: "seconds",
    query({ matcher, combine }, seconds) {
      const buckets = ["http_request_duration_seconds", "http_request_seconds"].map((name) =>
        combine("sum", `rate(${name}_bucket{${matcher}}[${seconds}s])`, "le"),
      )
      return `histogram_quantile(0.95, ${buckets.join(" or ")})`
    },
    ingress: (role, seconds) =>
      `histogram_quantile(0.95, sum by (daemon, le) (${ingressLatency(role, seconds, "bucket")}))`,
    empty: "No requests. They are timed for a domain, or from the histogram http_request_duration_seconds.",
  },
]

const cpu = (title: string, operation: string): GraphSpec => ({
  title,
  unit: "cores",
  query: ({ matcher, combine }, seconds) =>
    combine(operation, `rate(container_cpu_usage_seconds_total{${matcher}}[${seconds}s])`),
})

const MEMORY: GraphSpec = {
  title: "Memory, largest instance",
  unit: "bytes",
  query: ({ matcher, combine }, seconds) =>
    combine("max", `max_over_time(container_memory_working_set_bytes{${matcher}}[${seconds}s])`),
}

const FAILURES: GraphSpec = {
  title: "Crashes and kills",
  unit: "count",
  query({ matcher, combine }, seconds) {
    const count = (what: string) => combine("sum", `increase(lithos_${what}_total{${matcher}}[${seconds}s])`)
    return `round(${count("failures")}, 0.1) or 0 * ${count("starts")}`
  },
}

/** An average compares the versions of an update. Over days it would count each replaced instance as a mostly idle one. */
export const USAGE_PER_INSTANCE = [cpu("CPU per instance", "avg"), MEMORY, FAILURES]
export const USAGE = [cpu("CPU", "sum"), MEMORY, FAILURES]
