/** Nodes as tiles with sparklines. Failures come first, or the user sorts by load. */
import { useMemo, useState } from "preact/hooks"
import { range } from "../api/cantal.ts"
import { useLive } from "../api/polling.ts"
import type { NodeInfo } from "../api/types.ts"
import { naturally, type Instance } from "../lib/cluster.ts"
import { bytesPerSecond, percent } from "../lib/format.ts"
import { link, setParams, useRoute } from "../lib/router.ts"
import { Select } from "./controls.tsx"
import { Blocks } from "./instance-blocks.tsx"
import { byInstance, newest, Sparkline } from "./sparkline.tsx"

const METRICS = [
  {
    name: "CPU",
    format: percent,
    query: `sum by (instance) (rate(node_cpu_seconds_total{mode!~"idle|iowait"}[10s])) / count by (instance) (node_cpu_seconds_total{mode="idle"})`,
  },
  { name: "Memory", format: percent, query: `1 - node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes` },
  {
    name: "Network",
    format: bytesPerSecond,
    query: `sum by (instance) (rate(node_network_receive_bytes_total{device!="lo"}[10s]) + rate(node_network_transmit_bytes_total{device!="lo"}[10s]))`,
  },
]
const SPARKLINES = METRICS.map((one) => one.query)
const CONTROLS_FROM = 7 // nodes
const TILES_MAX = 120

export type Tile = { name: string; label?: string; tone?: string; instances?: Instance[] }

export function modeLabel({ mode: { mode, drained } }: NodeInfo): string | undefined {
  return mode === "active" ? undefined : mode !== "drain" ? mode : drained ? "drained" : "draining"
}

export function NodeTiles({ nodes }: { nodes: Tile[] }) {
  const [text, setText] = useState("")
  const sort = useRoute().params.get("sort") ?? ""
  const live = useLive(range(SPARKLINES, { span: 300_000 }, 75))
  const grid = live.data
  const series = useMemo(
    () =>
      METRICS.map((_, query) =>
        byInstance(grid && { ...grid, series: grid.series.filter((one) => one.query === query) }),
      ),
    [grid],
  )
  const load = series[METRICS.findIndex((one) => one.name === sort)]
  const weight = (node: Tile) =>
    load ? (newest(load.of.get(node.name)) ?? -1) : sort ? 0 : ["warning", "critical"].indexOf(node.tone ?? "")
  const found = nodes
    .filter((node) => node.name.toLowerCase().includes(text.toLowerCase()))
    .sort((a, b) => weight(b) - weight(a) || naturally(a.name, b.name))
  return (
    <section aria-labelledby="nodes">
      <div class="title">
        <h2 id="nodes">Nodes</h2>
        {nodes.length >= CONTROLS_FROM && (
          <>
            <Select
              label="Sort nodes by"
              all="Failures first"
              value={sort}
              options={[...METRICS.map((one) => one.name), "Name"]}
              choose={(sort) => setParams({ sort })}
            />
            <input
              type="search"
              placeholder="Name"
              aria-label="Search nodes"
              value={text}
              onInput={(event) => setText(event.currentTarget.value)}
            />
          </>
        )}
      </div>
      {live.error && (
        <p class="warning" role="alert">
          Could not load metrics: {live.error.message}.
        </p>
      )}
      <div class="tiles">
        {found.slice(0, TILES_MAX).map((node) => (
          <article key={node.name} class="tile" data-tone={node.tone}>
            <h3>
              <a class="one-line" href={link("node", { name: node.name })}>
                {node.name}
              </a>
              <small class={node.tone || "soft"}>{node.label}</small>
            </h3>
            <Measures node={node.name} series={series} isLoading={!grid && !live.error} />
            {node.instances !== undefined && <Blocks instances={node.instances} />}
          </article>
        ))}
      </div>
      {found.length > TILES_MAX && <p class="quiet">and {found.length - TILES_MAX} more; search or sort to see them</p>}
      {found.length === 0 && <p class="quiet">No node has “{text}” in its name.</p>}
    </section>
  )
}

type MeasuresProps = { node: string; series: ReturnType<typeof byInstance>[]; isLoading: boolean }

/** Memoised: metrics change less often than the rest of a tile. */
function Measures({ node, series, isLoading }: MeasuresProps) {
  return useMemo(
    () => (
      <dl class="measures">
        {METRICS.map(({ name, format }, i) => {
          const values = series[i]!.of.get(node)
          const value = newest(values)
          return (
            <>
              <dt>{name}</dt>
              <dd>
                <Sparkline values={values} most={format === percent ? 1 : series[i]!.most} />
              </dd>
              <dd class="value">{value !== null ? format(value) : isLoading ? "…" : "–"}</dd>
            </>
          )
        })}
      </dl>
    ),
    [node, series, isLoading],
  )
}
