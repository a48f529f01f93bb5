/** A table of instances: state, resource usage, restarts, and a link to the logs of each. */
import { nameInstance } from "../lib/names.ts"
import { clusterNow } from "../api/clock.ts"
import { instant } from "../api/cantal.ts"
import { useData } from "../api/polling.ts"
import { isKind, toneOf, type Instance } from "../lib/cluster.ts"
import { bytes, duration } from "../lib/format.ts"
import { link } from "../lib/router.ts"
import { useState } from "preact/hooks"
import { instanceColour, stateLabel } from "./instance-blocks.tsx"
import { useRoleLink } from "./projects.tsx"

const ROWS_AT_FIRST = 20
const MORE_ROWS = 200

/** `of` is what all rows share. `why` has placement reasons by "NODE INSTANCE". */
type Props = { instances: Instance[]; of: "node" | "role"; why?: Map<string, string> }

export function InstanceTable({ instances, of, why }: Props) {
  const linkTo = useRoleLink()
  const [count, setCount] = useState(ROWS_AT_FIRST)
  const [byLoad, setByLoad] = useState<"CPU" | "Memory" | null>(null)
  const scope =
    of === "node"
      ? `instance=${JSON.stringify(instances[0]?.node ?? "")}`
      : `sandbox=${JSON.stringify(instances[0]?.name.split("/")[0] ?? "")}`
  const usage = {
    CPU: useUsage(`rate(container_cpu_usage_seconds_total{${scope}}[10s])`),
    Memory: useUsage(`container_memory_working_set_bytes{${scope}}`),
  }
  const load = (one: Instance) => (byLoad && usage[byLoad].get(keyOf(one))) ?? 0
  const sortable = (column: keyof typeof usage) => (
    <th class="right rare" aria-sort={byLoad === column ? "descending" : undefined}>
      <button onClick={() => setByLoad(byLoad === column ? null : column)}>
        {column === "CPU" ? "CPU cores" : column}
        {byLoad === column && " ↓"}
      </button>
    </th>
  )
  return (
    <div class="wide">
      <table aria-label="Instances">
        <thead>
          <tr>
            <th>Instance</th>
            {of === "role" && <th>Node</th>}
            <th class="rare">Version</th>
            <th>State</th>
            {sortable("CPU")}
            {sortable("Memory")}
            <th class="right rare">Restarts</th>
            <th>
              <span class="hidden">Logs</span>
            </th>
          </tr>
        </thead>
        <tbody>
          {instances
            .toSorted((a, b) => load(b) - load(a))
            .slice(0, count)
            .map((one) => {
              const [key, shortName] = [keyOf(one), nameInstance(one.name).split("/").at(-1)]
              const memory = usage.Memory.get(key)
              return (
                <tr key={key}>
                  <td class="nowrap">
                    <i class="swatch" style={`--role:${instanceColour(one)}`} />
                    {of === "node" ? <a href={linkTo(one.role)}>{nameInstance(one.name)}</a> : shortName}
                  </td>
                  {of === "role" && (
                    <td>
                      <a href={link("node", { name: one.node })}>{one.node}</a>
                    </td>
                  )}
                  <td class="mono rare">{one.version}</td>
                  <td>
                    <State of={one} />
                    {why?.has(key) && <div class="small soft">here because: {why.get(key)}</div>}
                  </td>
                  <td class="right rare">{usage.CPU.get(key)?.toFixed(2) ?? "–"}</td>
                  <td class="right nowrap rare">{memory === undefined ? "–" : bytes(memory)}</td>
                  <td class={`right rare${one.restarts ? "" : " soft"}`}>{one.restarts}</td>
                  <td class="right">
                    <a
                      href={link("logs", { role: one.role, node: one.node, instance: shortName })}
                      aria-label={`Logs of ${shortName} on ${one.node}`}
                    >
                      Logs
                    </a>
                  </td>
                </tr>
              )
            })}
        </tbody>
      </table>
      {instances.length > count && (
        <p class="quiet">
          <button onClick={() => setCount(count + MORE_ROWS)}>Show more ({instances.length - count} left)</button>
        </p>
      )}
    </div>
  )
}

function State({ of: instance }: { of: Instance }) {
  const { state, since, error, problem } = instance
  const isLooping = instance.crash_loop || (problem !== undefined && isKind(problem, "crash_loop"))
  return (
    <>
      <span class={toneOf(problem) || (isLooping ? "critical" : "")}>
        {isLooping ? "crash loop" : stateLabel(instance)}
      </span>
      {instance.between_crashes && <span class="soft">, up at the moment</span>}
      {since !== null && !isLooping && <span class="soft"> for {duration(clusterNow() - since)}</span>}
      {error !== null && (
        <div class={`small ${toneOf(problem) || "soft"}`}>
          {state === "ready" && "last restart: "}
          {error}
        </div>
      )}
    </>
  )
}

const keyOf = (instance: Instance) => `${instance.node} ${instance.name}`

function useUsage(query: string): Map<string, number> {
  const samples = useData(instant(`sum by (instance, instance_name) (${query})`))?.samples ?? []
  return new Map(
    samples.map(({ metric, value }) => [`${metric["instance"]} ${metric["instance_name"]}`, Number(value[1])]),
  )
}
