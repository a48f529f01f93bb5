/** The History page: search the decisions of all leaders, and inspect or replay one. */
import { useRef, useState } from "preact/hooks"
import { useData, useLive } from "../api/polling.ts"
import type { Decision, Replay, Round } from "../api/types.ts"
import { decisions, nodes, replay, roles, round } from "../api/verwalter.ts"
import { Async } from "../components/async.tsx"
import { SearchField, Select, TimeRangePicker } from "../components/controls.tsx"
import { useRoleNouns } from "../components/projects.tsx"
import { Command } from "../components/dialog.tsx"
import { naturally } from "../lib/cluster.ts"
import { differences, type Change } from "../lib/diff.ts"
import { duration, listed, plural, short, time } from "../lib/format.ts"
import { linkHere, setParams } from "../lib/router.ts"
import { bounds, parseRange, rangeParams } from "../api/time-range.ts"

export function HistoryPage({ params }: { params: URLSearchParams }) {
  const [role = "", host = "", text = "", idle] = ["role", "node", "text", "idle"].map((name) => params.get(name) ?? "")
  const range = parseRange(params)
  const search = decisions({ role, host, text, idle }, range)
  const live = useLive(search)
  const names = Object.keys(useData(roles()) ?? {})
  const nouns = useRoleNouns()
  const first = useRef<Record<string, string | undefined>>({}) // a newer decision must not replace the one being read
  const selected = params.get("round") ?? (first.current[search.key] ??= live.data?.decisions[0]?.id)
  return (
    <section>
      <h1>History</h1>
      <div class="row">
        <Select label={nouns.one} all={nouns.all} value={role} options={names} choose={(role) => setParams({ role })} />
        <Select
          label="Node"
          all="All nodes"
          value={host}
          options={Object.keys(useData(nodes()) ?? {}).sort(naturally)}
          choose={(node) => setParams({ node })}
        />
        <SearchField label="Search text" value={text} />
        <TimeRangePicker range={range} unlimited />
        <label class="check">
          <input type="checkbox" checked={Boolean(idle)} onChange={() => setParams({ idle: idle ? null : 1 })} />
          rounds without changes
        </label>
      </div>
      <div class="beside">
        <div>
          <Async of={live}>
            {({ decisions, truncated, unreachable }) => (
              <>
                {unreachable.length > 0 && (
                  <p class="small warning">Could not search the history on {listed(unreachable)}.</p>
                )}
                {decisions.length === 0 ? (
                  <p class="quiet">No decisions found.</p>
                ) : (
                  <Timeline decisions={decisions} selected={selected} />
                )}
                {truncated && (
                  <p class="quiet">
                    <a href={linkHere(rangeParams({ from: bounds(range).since, to: decisions.at(-1)!.at }))}>
                      Older decisions
                    </a>
                  </p>
                )}
              </>
            )}
          </Async>
        </div>
        {selected !== undefined && <Selected key={selected} id={selected} />}
      </div>
    </section>
  )
}

const LINES_SHOWN = 3

function Timeline({ decisions, selected }: { decisions: Decision[]; selected: string | undefined }) {
  return (
    <ol class="timeline" aria-label="Decisions, newest first">
      {decisions.map(({ id, at, error, changes, nodes }) => (
        <li key={id}>
          <a href={linkHere({ round: id })} aria-current={id === selected ? "true" : undefined}>
            <time class="soft">{time(at)}</time>
            <span>
              {error !== null && <span class="critical">The scheduler failed</span>}
              {error === null && changes.length === 0 && (
                <span class="soft">{nodes.length > 0 ? `placement changed on ${listed(nodes)}` : "no changes"}</span>
              )}
              {changes.slice(0, LINES_SHOWN).map((text) => (
                <span key={text} class="change">
                  {text}
                </span>
              ))}
              {changes.length > LINES_SHOWN && <span class="soft">and {changes.length - LINES_SHOWN} more</span>}
            </span>
          </a>
        </li>
      ))}
    </ol>
  )
}

/** An id is `TIME-N`, or `TIME` alone if it was noted by a follower. It is looked up whatever the filters are. */
function Selected({ id }: { id: string }) {
  const at = Number(/^\d{13}/.exec(id)?.[0] ?? 1)
  return (
    <article class="decision">
      <Async of={useLive(decisions({ idle: 1 }, { from: at, to: at }))}>
        {({ decisions }) => {
          const found = decisions.find((one) => one.id === id || !one.has_details || id === String(at))
          if (found === undefined)
            return (
              <p class="warning" role="alert">
                Decision {id} was not found. It has expired, or the node that made it is unreachable.
              </p>
            )
          return (
            <>
              <header>
                <h2>{time(found.at)}</h2>
                <p class="soft">
                  Decided by {found.leader}
                  {found.has_details
                    ? ` in ${duration(found.took_ms)}. Trigger: ${found.reason}.`
                    : ", whose full record is unavailable."}
                </p>
                {found.error !== null && <pre class="text critical">{found.error}</pre>}
              </header>
              <ul>
                {found.changes.map((text) => (
                  <li key={text}>{text}</li>
                ))}
              </ul>
              {found.has_details && <Details id={found.id} />}
            </>
          )
        }}
      </Async>
    </article>
  )
}

/** The part of the scheduler's input that this page reads. It is null if it could not be encoded. */
type Input = { parents?: Record<string, unknown>[]; metrics?: Record<string, { value: number }[]> } | null

const TABS = {
  Changes: ScheduleChanges,
  Input: SchedulerInput,
  Log: ({ of }: { of: Round }) =>
    of.log ? (
      <pre class="text" tabIndex={0}>
        {of.log}
      </pre>
    ) : (
      <p class="quiet">The log is empty.</p>
    ),
  Schedule: ({ of }: { of: Round }) => <Json id={of.id} of={of.schedule ?? null} />,
}

function Details({ id }: { id: string }) {
  const [tab, setTab] = useState<keyof typeof TABS>("Changes")
  const Tab = TABS[tab]
  return (
    <>
      <span class="choice">
        {Object.keys(TABS).map((name) => (
          <button key={name} aria-pressed={tab === name} onClick={() => setTab(name as keyof typeof TABS)}>
            {name}
          </button>
        ))}
      </span>
      <Async of={useLive(round(id))}>{(found) => <Tab of={found} />}</Async>
      <ReplayButton id={id} />
    </>
  )
}

function ScheduleChanges({ of }: { of: Round }) {
  const parent = (of.input as Input)?.parents?.[0]
  if (!of.schedule) return <p class="quiet">The previous schedule stayed in force.</p>
  if (parent === undefined) return <p class="quiet">This was the first schedule.</p>
  return <Changes of={differences(withoutInternals(parent), withoutInternals(of.schedule))} />
}

/** Drops the scheduler's private state and what is derived from the rest. */
function withoutInternals({ state, changes, next_run, instances, addresses, ...rest }: Record<string, unknown>) {
  return rest
}

const SIGNS = { add: "+", remove: "−", change: "~" }
const CHANGES_SHOWN = 200
const CHANGES_OPEN = 12

function Changes({ of }: { of: Change[] }) {
  if (of.length === 0) return <p class="quiet">The schedule stayed the same.</p>
  return (
    <details open={of.length <= CHANGES_OPEN}>
      <summary class="soft">{plural(of.length, "change")} in the schedule</summary>
      <ul class="mono changes">
        {of.slice(0, CHANGES_SHOWN).map((one) => (
          <li key={one.path}>
            <span class="soft">{SIGNS[one.op]}</span> {one.path}{" "}
            {one.op !== "add" && <del>{JSON.stringify(one.old)}</del>}{" "}
            {one.op !== "remove" && <ins>{JSON.stringify(one.new)}</ins>}
          </li>
        ))}
      </ul>
    </details>
  )
}

function SchedulerInput({ of }: { of: Round }) {
  const metrics = Object.entries((of.input as Input)?.metrics ?? {})
  return (
    <>
      {metrics.length > 0 && (
        <table>
          <thead>
            <tr>
              <th>Metric</th>
              <th class="right">Value</th>
            </tr>
          </thead>
          <tbody>
            {metrics.map(([name, samples]) => (
              <tr key={name}>
                <td>{name}</td>
                <td class="right">
                  {samples.length === 0 ? (
                    <span class="soft">no value</span>
                  ) : (
                    samples.map((one) => short(one.value)).join(", ")
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      <details>
        <summary class="soft">Full input</summary>
        <Json id={of.id} of={of.input} />
      </details>
    </>
  )
}

const JSON_CHARACTERS = 200_000

function Json({ id, of }: { id: string; of: unknown }) {
  const text = JSON.stringify(of, null, 2)
  return (
    <pre class="text" tabIndex={0}>
      {text.slice(0, JSON_CHARACTERS)}
      {text.length > JSON_CHARACTERS && (
        <>
          {"\n… truncated; for all of it, run "}
          <Command line={`verwalter-ctl history show ${id}`} />
        </>
      )}
    </pre>
  )
}

function ReplayButton({ id }: { id: string }) {
  const [state, setState] = useState<Replay | Error | "running" | null>(null)
  const run = () => (setState("running"), replay(id).then(setState, (problem: Error) => setState(problem)))
  return (
    <div>
      {state === null && <button onClick={run}>Replay with the current scheduler</button>}
      {state === "running" && (
        <p class="quiet" role="status">
          Replaying …
        </p>
      )}
      {state instanceof Error && (
        <p class="critical" role="alert">
          {state.message}
        </p>
      )}
      {state !== null &&
        typeof state === "object" &&
        "same" in state &&
        (state.same ? (
          <p role="status">The current scheduler decides the same.</p>
        ) : (
          <>
            <p role="status">The current scheduler decides differently.</p>
            {state.error ? (
              <pre class="text critical">{state.error}</pre>
            ) : (
              state.difference && <Changes of={state.difference.changes} />
            )}
          </>
        ))}
    </div>
  )
}
