/** The role page: problems and actions, instances, performance graphs, jobs and live output. */
import { useState } from "preact/hooks"
import { useData, useLive } from "../api/polling.ts"
import type { JobRun, RoleInfo } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { Async, LoadError } from "../components/async.tsx"
import { TimeRangePicker } from "../components/controls.tsx"
import { Graph } from "../components/graph.tsx"
import { Blocks, colourOf } from "../components/instance-blocks.tsx"
import { InstanceTable } from "../components/instance-table.tsx"
import { LogView } from "../components/log-view.tsx"
import { ProblemList, useInstances } from "../components/problems.tsx"
import { RoleActions, ScaleButtons } from "../components/role-actions.tsx"
import { readyCount, RolloutProgress } from "../components/role-state.tsx"
import { graphGroups, isKind, type Instance } from "../lib/cluster.ts"
import { duration, time, type Unit } from "../lib/format.ts"
import { link } from "../lib/router.ts"
import { parseRange, type TimeRange } from "../lib/time-range.ts"

type Props = { name: string; role: RoleInfo; instances: Instance[] }

export function RolePage({ params }: { params: URLSearchParams }) {
  const name = params.get("name") ?? ""
  const roles = useLive(api.roles())
  const role = roles.data && Object.hasOwn(roles.data, name) ? roles.data[name] : undefined
  const instances = useInstances()?.filter((one) => one.role === name)
  const hosts = new Set(instances?.map((one) => one.node))
  return (
    <>
      <header>
        <div class="title">
          <h1>
            <i class="swatch" style={`--role:${colourOf(name)}`} />
            {name}
          </h1>
          {role && <RoleActions name={name} role={role} />}
        </div>
        <Async of={roles}>
          {() =>
            role === undefined ? (
              <p class="quiet">The cluster has no role of this name.</p>
            ) : (
              <p class="soft">
                {role.title && role.title !== name && `${role.title}. `}
                {role.version === null
                  ? "No release yet"
                  : `Version ${role.version}, ${readyCount(role, instances ?? [])}`}
                .{role.waits_for && ` Waiting for ${role.waits_for}.`}
              </p>
            )
          }
        </Async>
        {role && instances && <Blocks instances={instances} newer={role.update?.to} />}
        <ProblemList
          only={(one) =>
            one.role === name ||
            (one.role === null && !isKind(one, "version_skew") && one.nodes.some((node) => hosts.has(node)))
          }
        />
        {role && <RolloutProgress name={name} role={role} instances={instances ?? []} />}
      </header>
      {role && instances && <Instances name={name} role={role} instances={instances} />}
      {role && instances && instances.length > 0 && (
        <Performance name={name} role={role} instances={instances} range={parseRange(params, "15 min")} />
      )}
      {role && <Jobs name={name} role={role} />}
      {role && (
        <section aria-labelledby="output">
          <div class="title">
            <h2 id="output">Output</h2>
            <a href={link("logs", { role: name })}>Search and download</a>
          </div>
          <LogView query={{ role: name, nodes: role.nodes, range: {} }} rows={12} />
        </section>
      )}
    </>
  )
}

function Instances({ name, instances }: Props) {
  const explanation = useLive(api.explain(name))
  const { daemons = {}, missing = [], instances: placed = [] } = explanation.data ?? {}
  const [showsWhy, setShowsWhy] = useState(false)
  const why = new Map(showsWhy ? placed.map((one) => [`${one.node} ${one.name}`, one.why]) : [])
  return (
    <section aria-labelledby="instances">
      <div class="title">
        <h2 id="instances">Instances</h2>
        <button aria-pressed={showsWhy} onClick={() => setShowsWhy(!showsWhy)}>
          Explain placement
        </button>
      </div>
      <LoadError of={explanation} />
      {Object.entries(daemons).map(([daemon, { wanted, why, per_node }]) => (
        <p key={daemon}>
          <strong>{daemon}</strong>: {wanted} wanted <span class="soft">({why})</span>{" "}
          <ScaleButtons role={name} daemon={daemon} count={per_node ?? wanted} />
        </p>
      ))}
      {missing.map(({ daemon, count, nodes }) => (
        <details key={daemon}>
          <summary class="critical">
            Why {count} of {daemon} cannot be placed
          </summary>
          <ul>
            {Object.entries(nodes).map(([node, reason]) => (
              <li key={node}>
                {node}: {reason}
              </li>
            ))}
          </ul>
        </details>
      ))}
      {instances.length > 0 && <InstanceTable instances={instances} of="role" why={why} />}
    </section>
  )
}

const requests = (matcher: string) => `rate(http_requests_total{${matcher}}[30s])`
const NO_REQUESTS = "No data. Export the counter http_requests_total, with the label code."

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
    empty: "No data. Export the histogram http_request_duration_seconds.",
  },
  { title: "CPU per instance", unit: "cores", query: (m) => `avg(rate(container_cpu_usage_seconds_total{${m}}[30s]))` },
  { title: "Memory, largest instance", unit: "bytes", query: (m) => `max(container_memory_working_set_bytes{${m}})` },
  {
    title: "Restarts per minute",
    unit: "count",
    query: (m) => `round(sum(increase(lithos_failures_total{${m}}[1m]))) or 0 * sum(lithos_starts_total{${m}})`,
  },
]

function Performance({ name, role, instances, range }: Props & { range: TimeRange }) {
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

function Jobs({ name, role }: Omit<Props, "instances">) {
  const jobs = Object.entries(role.jobs ?? {}) // an older leader sends none
  if (jobs.length === 0) return null
  return (
    <section aria-labelledby="jobs">
      <h2 id="jobs">Jobs</h2>
      <div class="wide">
        <table aria-labelledby="jobs">
          <thead>
            <tr>
              <th>Command</th>
              <th class="rare">Schedule</th>
              <th>Last run</th>
              <th>Next run</th>
            </tr>
          </thead>
          <tbody>
            {jobs.map(([command, { schedule, next_at, running, last }]) => (
              <tr key={command}>
                <td>
                  <a href={link("logs", { role: name, instance: `cmd.${command}` })} title="Show its output">
                    {command}
                  </a>
                </td>
                <td class="mono rare">{schedule ?? "–"}</td>
                <td>{last === null ? "–" : <LastRun run={last} />}</td>
                <td>{running ? "running now" : next_at === null ? "–" : time(next_at)}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  )
}

function LastRun({ run: { status, exit, started, ended, node, last_line } }: { run: JobRun }) {
  const failed = status !== "done"
  return (
    <>
      <span class={failed ? "critical" : ""}>
        {!failed ? "succeeded" : exit === null ? "interrupted" : `exit status ${exit}`}
      </span>{" "}
      <span class="soft">
        at {time(started)} on {node}, took {duration((ended ?? started) - started)}
      </span>
      {failed && <div class="small mono">{last_line}</div>}
    </>
  )
}
