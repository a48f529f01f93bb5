/** The demo's playground: buttons that inject faults, and the cluster drawn as houses with a flag on the leader. */
import { useRef } from "preact/hooks"
import { useData, useLive } from "../api/polling.ts"
import { roles } from "../api/verwalter.ts"
import { events, playground, press, type Playground, type PlaygroundEvent } from "../api/playground.ts"
import { link } from "../lib/router.ts"
import type { Instance } from "../lib/cluster.ts"
import { duration, plural, short, time } from "../lib/format.ts"
import { Async } from "../components/async.tsx"
import { notice } from "../components/dialog.tsx"
import { Blocks, colourOf } from "../components/instance-blocks.tsx"
import { useInstances, useLeader } from "../components/problems.tsx"

export function PlaygroundPage() {
  return (
    <Async of={useLive(playground())}>
      {(state) => (
        <>
          <header>
            <div class="title">
              <h1>Break something.</h1>
              <a href={state.site} target="_blank" rel="noreferrer">
                Open the site
              </a>
              {state.book && (
                <a href="/book/" target="_blank">
                  Documentation
                </a>
              )}
            </div>
            <p class="soft">
              {plural(state.nodes.length, "machine")}, made of namespaces on this one. The site should not notice.
            </p>
          </header>
          <div class="beside play">
            <section aria-label="The cluster">
              <Village state={state} />
              <Load load={state.load} />
            </section>
            <Events />
          </div>
          <Buttons actions={state.actions} />
        </>
      )}
    </Async>
  )
}

function Village({ state }: { state: Playground }) {
  const byNode = Map.groupBy(useInstances() ?? [], (one) => one.node)
  const leader = useLeader()
  const versions = Object.entries(useData(roles()) ?? {})
  const sides = [...Map.groupBy(state.nodes, (node) => node.side).values()]
  return (
    <>
      <div class="village">
        {sides.map((nodes, side) => (
          <div
            key={nodes[0]!.side}
            class="side"
            aria-label={sides.length > 1 ? `Side ${side + 1} of the partition` : undefined}
            role="group"
          >
            {nodes.map((node) => (
              <House
                key={node.name}
                name={node.name}
                state={node.state}
                leads={node.name === leader && node.state === "running"}
                instances={byNode.get(node.name) ?? []}
              />
            ))}
          </div>
        ))}
      </div>
      <ul class="legend">
        {versions.map(([name, role]) => (
          <li key={name}>
            <i class="swatch" style={`--role:${colourOf(name)}`} />
            {name}{" "}
            <span class="soft mono">
              {role.version}
              {role.update !== null && ` → ${role.update.to}`}
            </span>
          </li>
        ))}
      </ul>
    </>
  )
}

function House({
  name,
  state,
  leads,
  instances,
}: {
  name: string
  state: "running" | "starting" | "off"
  leads: boolean
  instances: Instance[]
}) {
  return (
    <article class={`home ${state}`}>
      <svg class="flag" viewBox="0 0 60 28" aria-hidden="true">
        {leads && (
          <>
            <path class="pole" d="M30 28V1" />
            <path class="cloth" d="M30 2h26l-7 7 7 7h-26z" />
          </>
        )}
      </svg>
      <svg class="roof" viewBox="0 0 100 36" preserveAspectRatio="none" aria-hidden="true">
        <path d="M0 36L50 0l50 36z" />
      </svg>
      <div class="walls">
        {state === "off" ? <span class="small soft">no power</span> : <Blocks instances={instances} />}
      </div>
      <p class="name">
        <a href={link("node", { name })}>{name}</a>
        {leads && <small class="soft"> leader</small>}
      </p>
    </article>
  )
}

const BARS = 120 // two a second

/** Requests of the last minute: failures on top, in red. */
function Load({ load }: { load: Playground["load"] }) {
  const bars = useRef<{ done: number; failed: number }[]>([])
  const last = useRef<Playground["load"]>(undefined)
  if (last.current !== load) {
    last.current = load
    bars.current = [...bars.current, { done: load.done, failed: load.failed }].slice(-BARS)
  }
  const most = Math.max(load.wanted, ...bars.current.map((bar) => bar.done + bar.failed)) * 1.15 || 1
  const offset = BARS - bars.current.length
  const high = (value: number) => (40 * value) / most
  return (
    <div class="load">
      <p>
        <strong>{short(load.done)}</strong> requests a second
        {load.latency !== null && <span class="soft">, latency {duration(load.latency)}</span>}
        <span class={load.failed > 0 ? "critical" : "soft"}>
          {load.failed > 0
            ? `; ${short(load.failed)} a second fail`
            : load.failed_total === 0
              ? "; none has failed"
              : `; ${load.failed_total} failed since the start`}
        </span>
      </p>
      <svg viewBox={`0 0 ${BARS} 40`} preserveAspectRatio="none" aria-hidden="true">
        {bars.current.map((bar, i) => (
          <g key={i}>
            <rect class="done" x={offset + i + 0.1} width={0.8} y={40 - high(bar.done)} height={high(bar.done)} />
            {bar.failed > 0 && (
              <rect
                class="failed"
                x={offset + i}
                width={1}
                y={40 - high(bar.done + bar.failed)}
                height={Math.max(2, high(bar.failed))}
              />
            )}
          </g>
        ))}
      </svg>
    </div>
  )
}

function Buttons({ actions }: { actions: Playground["actions"] }) {
  const groups = [...Map.groupBy(actions, (action) => action.group)]
  const happened = useData(events()) ?? []
  return (
    <div class="groups">
      {groups.map(([group, its]) => (
        <section key={group} aria-label={group}>
          <h2>{group}</h2>
          {its.map((action) => (
            <button
              key={action.name}
              class="act"
              disabled={!action.possible || action.running}
              onClick={() => press(action.name).catch((problem: Error) => notice(problem.message))}
            >
              <strong>{action.title}</strong>
              <small class="soft">
                {action.running
                  ? `${happened.findLast((event) => event.action === action.name)?.text ?? ""} …`
                  : action.possible
                    ? action.text
                    : action.why_not}
              </small>
            </button>
          ))}
        </section>
      ))}
    </div>
  )
}

function Events() {
  const all = useData(events()) ?? []
  return (
    <section aria-labelledby="happened">
      <h2 id="happened">What happened</h2>
      {all.length === 0 ? (
        <p class="quiet">Press a button. Each step appears here with the time it took.</p>
      ) : (
        <div class="events" role="log" tabIndex={0} aria-labelledby="happened">
          <ol>
            {all
              .slice(-60)
              .reverse()
              .map((event) => (
                <Event key={event.number} event={event} />
              ))}
          </ol>
        </div>
      )}
    </section>
  )
}

function Event({ event }: { event: PlaygroundEvent }) {
  return (
    <li class={event.after === 0 ? "first" : ""}>
      <span class="soft">
        {event.after === null || event.after === 0 ? time(event.at) : `+ ${duration(event.after)}`}
      </span>
      <span class={event.state === "failed" ? "critical" : ""}>{event.text}</span>
    </li>
  )
}
