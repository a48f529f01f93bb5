/** Graphs of the requests, resource usage and restarts of a role or project. */
import { useData } from "../api/polling.ts"
import type { RoleInfo } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { graphGroups, type Instance } from "../lib/cluster.ts"
import type { Unit } from "../lib/format.ts"
import type { TimeRange } from "../lib/time-range.ts"
import { TimeRangePicker } from "./controls.tsx"
import { Graph } from "./graph.tsx"

const requests = (matcher: string) => `rate(http_requests_total{${matcher}}[30s])`
const NO_REQUESTS = "No data. Serve a domain, or export the counter http_requests_total with the label code."

const ingressRequests = (matcher: string) => `sum by (daemon) (rate(manor_ingress_requests_total{${matcher}}[30s]))`

type Query = (matcher: string) => string

/** `ingress` is the same as measured by the ingress, which needs nothing of the application but knows no versions. */
const GRAPHS: { title: string; unit: Unit; query: Query; ingress?: Query; empty?: string }[] = [
  {
    title: "Request rate",
    unit: "rate",
    query: (m) => `sum(${requests(m)})`,
    ingress: ingressRequests,
    empty: NO_REQUESTS,
  },
  {
    title: "Errors (5xx)",
    unit: "rate",
    // Zero only if the requests have a status at all.
    query: (m) => {
      const withStatus = (pattern: string) =>
        `sum(${["code", "status"].map((label) => requests(`${m},${label}=~"${pattern}"`)).join(" or ")})`
      return `${withStatus("5..")} or 0 * ${withStatus(".+")}`
    },
    ingress: (m) => `${ingressRequests(`${m},code=~"5.."`)} or 0 * ${ingressRequests(m)}`,
    empty: NO_REQUESTS,
  },
  {
    title: "Latency, 95th percentile",
    unit: "seconds",
    query: (m) =>
      `histogram_quantile(0.95, sum by (le) (rate(http_request_duration_seconds_bucket{${m}}[30s]) or rate(http_request_seconds_bucket{${m}}[30s])))`,
    ingress: (m) =>
      `histogram_quantile(0.95, sum by (daemon, le) (rate(manor_ingress_request_duration_seconds_bucket{${m}}[30s])))`,
    empty: "No data. Serve a domain, or export the histogram http_request_duration_seconds.",
  },
  { title: "CPU per instance", unit: "cores", query: (m) => `avg(rate(container_cpu_usage_seconds_total{${m}}[30s]))` },
  { title: "Memory, largest instance", unit: "bytes", query: (m) => `max(container_memory_working_set_bytes{${m}})` },
  {
    title: "Restarts per minute",
    unit: "count",
    query: (m) => `round(sum(increase(lithos_failures_total{${m}}[1m]))) or 0 * sum(lithos_starts_total{${m}})`,
  },
]

type Props = { name: string; role: RoleInfo; instances: Instance[]; range: TimeRange }

export function Performance({ name, role, instances, range }: Props) {
  const groups = graphGroups(role, instances)
  const atIngress = (query: Query) =>
    `label_replace(${query(`role=${JSON.stringify(name)}`)}, "daemon", "$1 at the ingress", "daemon", "(.*)")`
  const markers = useData(api.decisions({ role: name }, range))?.decisions
  return (
    <section aria-labelledby="performance">
      <div class="title">
        <h2 id="performance">Performance</h2>
        <TimeRangePicker range={range} />
      </div>
      <div class="graphs three">
        {GRAPHS.map(({ query, ingress, ...graph }) => (
          <Graph
            key={graph.title}
            {...graph}
            queries={[...groups.map((one) => query(one.matcher)), ...(ingress ? [atIngress(ingress)] : [])]}
            names={groups.map((one) => one.name)}
            range={range}
            markers={markers}
            height={130}
          />
        ))}
      </div>
    </section>
  )
}
