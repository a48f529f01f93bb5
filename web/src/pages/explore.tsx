/** The Explore page: a PromQL query over the whole cluster, as a graph and a table. */
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks"
import { instant, isStandalone, metadata, names, type Metadata } from "../api/cantal.ts"
import { useData, useLive } from "../api/polling.ts"
import { decisions } from "../api/verwalter.ts"
import { LoadError, Loading } from "../components/async.tsx"
import { TimeRangePicker } from "../components/controls.tsx"
import { Graph, textOf } from "../components/graph.tsx"
import { decisionMarkers } from "../components/markers.tsx"
import { plural, withUnit } from "../lib/format.ts"
import { completions, FUNCTIONS, placeAt, unitOf, type Place } from "../lib/promql.ts"
import { link, setParams } from "../lib/router.ts"
import { parseRange, type TimeRange } from "../api/time-range.ts"

const EXAMPLES: [string, string][] = [
  ["Busy cores of each node", `sum by (instance) (rate(node_cpu_seconds_total{mode!~"idle|iowait"}[10s]))`],
  ["Memory in use", "1 - node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes"],
  ["CPU of each daemon", `sum by (sandbox, process) (rate(container_cpu_usage_seconds_total{sandbox!=""}[10s]))`],
  ["Memory of each daemon", `sum by (sandbox, process) (container_memory_working_set_bytes{sandbox!=""})`],
  ["The five busiest processes", "topk(5, rate(process_cpu_seconds_total[10s]))"],
  ["Requests per second", "sum(rate(http_requests_total[10s]))"],
]

export function ExplorePage({ params }: { params: URLSearchParams }) {
  const query = params.get("query") ?? ""
  const range = parseRange(params, "15 min")
  return (
    <section>
      <h1>Explore</h1>
      <QueryField query={query} />
      {query === "" ? (
        <Examples />
      ) : (
        <>
          <TimeRangePicker range={range} />
          <Result key={query} query={query} range={range} />
        </>
      )}
    </section>
  )
}

function Examples() {
  return (
    <>
      <p class="soft">Query the whole cluster in PromQL. For example:</p>
      <ul class="examples">
        {EXAMPLES.map(([title, query]) => (
          <li key={title}>
            <a href={link("explore", { query })}>{title}</a> <code class="soft">{query}</code>
          </li>
        ))}
      </ul>
    </>
  )
}

function Result({ query, range }: { query: string; range: TimeRange }) {
  const now = useLive(instant(query))
  const values = now.data
  const markers = decisionMarkers(useData(isStandalone() ? null : decisions({}, range))?.decisions)
  if (now.error !== undefined && values === undefined)
    return (
      <p class="critical mono" role="alert">
        {now.error.message.replace(/^invalid parameter "query": /, "")}
      </p>
    )
  if (values === undefined) return <Loading />
  const unit = unitOf(query)
  return (
    <>
      <LoadError of={now} />
      <Graph
        title={plural(values.samples.length, "series", "series")}
        queries={[query]}
        range={range}
        markers={markers}
        unit={unit}
        height={280}
      />
      {values.samples.length > 0 && (
        <div class="wide">
          <table class="values">
            <thead>
              <tr>
                <th>Series</th>
                <th class="right">Now</th>
              </tr>
            </thead>
            <tbody>
              {values.samples.slice(0, 200).map(({ metric, value }) => (
                <tr key={JSON.stringify(metric)}>
                  <td class="mono">{textOf(metric)}</td>
                  <td class="right nowrap" title={value[1]}>
                    {Number.isFinite(Number(value[1])) ? withUnit(unit, Number(value[1])) : value[1]}
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
          {values.samples.length > 200 && (
            <p class="quiet">
              and {values.samples.length - 200} more; <code>topk(20, …)</code> shows the largest
            </p>
          )}
        </div>
      )}
    </>
  )
}

const SUGGESTED = 12

/** Completes names of metrics, labels and their values; Tab or Enter takes one, Escape leaves it. */
function QueryField({ query }: { query: string }) {
  const field = useRef<HTMLInputElement>(null)
  const [text, setText] = useState(query)
  const [place, setPlace] = useState<Place>(null)
  const [chosen, setChosen] = useState(-1)
  const found = useCompletions(place)
  const help = useHelp()
  useLayoutEffect(() => setText(query), [query])

  const run = () => (setPlace(null), setParams({ query: text.trim() || null }))
  const take = (name: string) => {
    const input = field.current!
    const tail = place!.is === "metric" && FUNCTIONS.includes(name) ? "(" : ""
    // Text and cursor change together, because the next key may come before the next frame.
    input.setRangeText(name + tail, place!.from, place!.from + place!.word.length, "end")
    input.focus()
    setText(input.value)
    setPlace(null)
  }
  const key = (event: KeyboardEvent) => {
    const open = found.length > 0 && place !== null
    if (open && (event.key === "ArrowDown" || event.key === "ArrowUp")) {
      event.preventDefault()
      const step = event.key === "ArrowDown" ? 1 : -1
      setChosen((chosen + step + found.length + (chosen < 0 && step < 0 ? 1 : 0)) % found.length)
    } else if (open && event.key === "Escape") setPlace(null)
    else if (open && chosen >= 0 && (event.key === "Enter" || event.key === "Tab"))
      (event.preventDefault(), take(found[chosen]!))
    else if (event.key === "Enter") (event.preventDefault(), run())
  }
  const isOpen = found.length > 0 && place !== null
  return (
    <form class="query" onSubmit={(event) => (event.preventDefault(), run())}>
      <input
        ref={field}
        type="text"
        class="mono"
        spellcheck={false}
        autocomplete="off"
        placeholder="rate(node_cpu_seconds_total[10s])"
        aria-label="Query in PromQL"
        role="combobox"
        aria-expanded={isOpen}
        aria-controls="found"
        aria-autocomplete="list"
        aria-activedescendant={isOpen && chosen >= 0 ? `found-${chosen}` : undefined}
        value={text}
        onKeyDown={key}
        onBlur={() => setTimeout(() => setPlace(null), 200)}
        onInput={(event) => (
          setText(event.currentTarget.value),
          setChosen(-1),
          setPlace(placeAt(event.currentTarget.value, event.currentTarget.selectionStart ?? 0))
        )}
        onPaste={pasteInOneLine}
      />
      <button class="main">Run</button>
      <ul id="found" role="listbox" aria-label="Names" hidden={!isOpen}>
        {isOpen &&
          found.map((name, index) => (
            <li
              key={name}
              id={`found-${index}`}
              role="option"
              aria-selected={index === chosen}
              onMouseDown={(event) => (event.preventDefault(), take(name))}
            >
              <span class="mono">{name}</span> <small class="soft">{help[name]?.[0]?.help}</small>
            </li>
          ))}
      </ul>
    </form>
  )
}

/** Browsers drop the ends of pasted lines, which would join words. */
function pasteInOneLine(event: ClipboardEvent): void {
  const pasted = event.clipboardData?.getData("text") ?? ""
  if (!pasted.includes("\n")) return
  event.preventDefault()
  document.execCommand("insertText", false, pasted.trim().replace(/\s*\n\s*/g, " "))
}

/** Filtered while rendering, so that the list always belongs to the text. */
function useCompletions(place: Place): string[] {
  const key = place && keyOf(place)
  const [loaded, setLoaded] = useState<{ key: string; all: string[] }>()
  useEffect(() => {
    if (place === null) return
    let current = true
    void candidates(place).then(
      (all) => current && setLoaded({ key: keyOf(place), all }),
      () => {}, // the next key tries again
    )
    return () => void (current = false)
  }, [key, place?.word])
  return place !== null && loaded?.key === key ? completions(loaded.all, place.word, SUGGESTED) : []
}

const keyOf = (place: NonNullable<Place>): string =>
  place.is === "metric" ? "" : `${place.is} ${place.metric} ${place.is === "value" ? place.label : ""}`

const cache = new Map<string, Promise<string[]>>()

/** Cached until the page is reloaded. */
function candidates(place: NonNullable<Place>): Promise<string[]> {
  const key = keyOf(place)
  let found = cache.get(key)
  if (found === undefined) {
    const metric = place.is === "metric" || place.metric === "" ? undefined : place.metric
    found =
      place.is === "metric"
        ? names("metrics").then((all) => [...all, ...FUNCTIONS])
        : names(place.is === "label" ? "labels" : { values: place.label }, metric)
    cache.set(key, found)
    found.catch(() => cache.delete(key))
  }
  return found
}

function useHelp(): Metadata {
  const [help, setHelp] = useState<Metadata>({})
  useEffect(() => void metadata().then(setHelp, () => {}), []) // help texts are optional
  return help
}
