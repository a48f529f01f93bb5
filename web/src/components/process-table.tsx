/** A node's processes, as a sortable tree or list. */
import { useMemo, useRef, useState } from "preact/hooks"
import { processes, type Processes } from "../api/cantal.ts"
import { useLive } from "../api/polling.ts"
import { bytes, bytesPerSecond, duration, short } from "../lib/format.ts"
import { rates, rows, type Column, type Order } from "../lib/processes.ts"
import { Async } from "./async.tsx"
import { VirtualTable } from "./virtual-table.tsx"

const ROW_PX = 32
const RARE: Column[] = ["disk", "threads", "started", "pid"] // hidden in narrow windows
const COLUMNS: [Column, string][] = [
  ["name", "Process"],
  ["cpu", "CPU"],
  ["memory", "Memory"],
  ["disk", "Disk"],
  ["threads", "Threads"],
  ["started", "Uptime"],
  ["pid", "PID"],
]

export function ProcessTable({ node }: { node: string }) {
  const live = useLive(processes(node))
  const data = live.data
  const rate = useRates(data)
  const [order, setOrder] = useState<Order>({ by: "cpu", down: true })
  const [filter, setFilter] = useState("")
  const [asTree, setAsTree] = useState(true)
  const shown = useMemo(() => rows(data?.processes ?? [], rate, order, filter, asTree), [data, order, filter, asTree])
  const head = (
    <tr>
      {COLUMNS.map(([column, title]) => (
        <th
          key={column}
          class={column === "name" ? "" : RARE.includes(column) ? "right rare" : "right"}
          aria-sort={order.by === column ? (order.down ? "descending" : "ascending") : undefined}
        >
          <button
            onClick={() =>
              setOrder({ by: column, down: order.by === column ? !order.down : column !== "name" && column !== "pid" })
            }
          >
            {title}
            {order.by === column ? (order.down ? " ↓" : " ↑") : ""}
          </button>
        </th>
      ))}
    </tr>
  )
  return (
    <section aria-labelledby="processes">
      <div class="title">
        <h2 id="processes">Processes {data !== undefined && <small class="soft">{data.processes.length}</small>}</h2>
        <input
          type="search"
          placeholder="Name, command, PID"
          aria-label="Search processes"
          value={filter}
          onInput={(event) => setFilter(event.currentTarget.value)}
        />
        <span class="choice">
          <button aria-pressed={asTree} onClick={() => setAsTree(true)}>
            Tree
          </button>
          <button aria-pressed={!asTree} onClick={() => setAsTree(false)}>
            List
          </button>
        </span>
      </div>
      <Async of={live}>
        {() =>
          shown.length === 0 ? (
            <p class="quiet">No process matches “{filter}”.</p>
          ) : (
            <VirtualTable rows={shown} height={ROW_PX} head={head} label="Processes">
              {(row) => (
                <tr key={row.pid}>
                  <td class="one-line process" title={row.command.slice(0, 2000)}>
                    <span style={`padding-left:${Math.min(row.depth, 12) * 16}px`}>{row.name}</span>{" "}
                    <span class="soft small">{row.command.slice(0, 300)}</span>
                  </td>
                  <td class="right">{row.cpu < 0.005 ? <span class="soft">0</span> : row.cpu.toFixed(2)}</td>
                  <td class="right nowrap">{row.memory === 0 ? <span class="soft">–</span> : bytes(row.memory)}</td>
                  <td class="right nowrap rare">
                    {row.disk < 1 ? <span class="soft">0</span> : bytesPerSecond(row.disk)}
                  </td>
                  <td class="right rare">{short(row.threads)}</td>
                  <td class="right nowrap rare">{duration(data!.now - row.started)}</td>
                  <td class="right soft rare">{row.pid}</td>
                </tr>
              )}
            </VirtualTable>
          )
        }
      </Async>
    </section>
  )
}

/** Per-second rates between the last two responses. */
function useRates(data: Processes | undefined) {
  const before = useRef<Processes>(undefined)
  return useMemo(() => {
    const found = data === undefined ? new Map() : rates(before.current, data)
    before.current = data
    return found
  }, [data])
}
