/** A time-series graph. Dragging zooms, the legend isolates a series, and a click may select a time. */
import { useEffect, useRef, useState } from "preact/hooks"
import uPlot from "uplot"
import "uplot/dist/uPlot.min.css"
import { range as rangeQuery, type Grid, type Labels } from "../api/cantal.ts"
import { useLive } from "../api/polling.ts"
import { tickLabel, time, withUnit, type Unit } from "../lib/format.ts"
import type { Marker } from "../lib/marker-layout.ts"
import { setParams } from "../lib/router.ts"
import { isCoarse, rangeParams, type TimeRange } from "../api/time-range.ts"
import { LoadError, Loading } from "./async.tsx"
import { Markers } from "./markers.tsx"

/** Distinct in the light and the dark theme; red is reserved for problems. */
const COLOURS = [160, 265, 75, 320, 205, 110, 290, 50].map((hue, i) => `oklch(${i % 2 === 0 ? 0.6 : 0.68} 0.11 ${hue})`)
const LEGEND_MAX = 8
const SERIES_MAX = 200
const AXIS_PX = 72
const PADDING_PX = 16
const MARKER_INSET = `left:${AXIS_PX}px;right:${PADDING_PX}px`
const DRAG_MIN_PX = 5
const WARNINGS_MAX = 3
const POWERS = Array.from({ length: 50 }, (_, i) => 2 ** i) // grid lines at round numbers of bytes

type Props = {
  title: string
  queries: string[]
  range: TimeRange
  unit: Unit
  names?: string[] // one per query; by default series are named by their labels
  markers?: Marker[]
  selected?: number
  select?: (at: number) => void
  empty?: string
  most?: number
  height?: number
}

export function Graph(props: Props) {
  const { title, queries, range, unit, names, markers, selected, select, empty, most, height = 150 } = props
  const live = useLive(rangeQuery(queries, range))
  const grid = live.data
  const place = useRef<HTMLDivElement>(null)
  const plot = useRef<uPlot | null>(null)
  const [cursor, setCursor] = useState<number | null>(null)
  const [isolated, setIsolated] = useState<string | null>(null)
  const [fullLegend, setFullLegend] = useState(false)
  const dark = useDark()
  const series = (grid?.series ?? []).slice(0, SERIES_MAX).map((one, i) => ({
    ...one,
    name: names?.[one.query] ?? textOf(one.labels),
    colour: COLOURS[(names?.[one.query] ? one.query : one.query + i) % COLOURS.length]!,
  }))
  const only = series.filter((one) => one.name === isolated)
  const drawn = only.length > 0 ? only : series
  const shape = drawn.map((one) => one.name + one.colour).join("\n")

  useEffect(() => {
    const element = place.current
    if (element === null || drawn.length === 0) return
    const colours = drawn.map((one) => one.colour)
    const made = new uPlot(optionsOf(element, colours, unit, most, height, setCursor), columnsOf(grid!, drawn), element)
    plot.current = made
    const observer = new ResizeObserver(() => made.setSize({ width: element.clientWidth, height }))
    observer.observe(element)
    return () => (observer.disconnect(), made.destroy(), (plot.current = null), setCursor(null))
  }, [shape, unit, height, dark])
  useEffect(() => grid && plot.current?.setData(columnsOf(grid, drawn)), [grid])

  const index = cursor ?? lastIndex(series)
  const legend = series.map((one) => ({ ...one, value: one.values[index] ?? null }))
  const weight = (one: (typeof legend)[number]) => (one.name === isolated ? Infinity : (one.value ?? -Infinity))
  if (series.length > LEGEND_MAX && !fullLegend) legend.sort((a, b) => weight(b) - weight(a)).splice(LEGEND_MAX)
  const hasData = grid !== undefined && series.length > 0
  const pressedAt = useRef(0)
  const clicked = (event: MouseEvent) => {
    if (plot.current === null || Math.abs(event.clientX - pressedAt.current) >= DRAG_MIN_PX) return
    const left = event.clientX - plot.current.over.getBoundingClientRect().left
    if (left >= 0) select?.(Math.round(plot.current.posToVal(left, "x")) * 1000)
  }
  return (
    <figure class="graph">
      <figcaption>
        <strong>{title}</strong>
        <small class="soft">{cursor !== null && grid && time((grid.start + cursor * grid.step) * 1000)}</small>
      </figcaption>
      <div class={markers?.some((marker) => marker.label) ? "plot labelled" : "plot"} style={`height:${height}px`}>
        <div
          ref={place}
          class={select && "selectable"}
          onPointerDown={(event) => (pressedAt.current = event.clientX)}
          onClickCapture={clicked}
        />
        {hasData && markers && <Markers markers={markers} grid={grid} selected={selected} inset={MARKER_INSET} />}
        {!grid && (live.error ? <LoadError of={live} /> : <Loading />)}
        {grid && !hasData && <p class="quiet">{empty ?? "No data in this time range."}</p>}
      </div>
      <ul class="legend">
        {legend.map(({ name, colour, value }) => (
          <li key={name}>
            <button
              class="plain"
              title="Show only this series"
              aria-pressed={name === isolated}
              onClick={() => setIsolated(name === isolated ? null : name)}
            >
              <i style={`background:${only.length === 0 || name === isolated ? colour : "var(--line)"}`} />
              {name} <span class="soft">{value === null ? "–" : withUnit(unit, value)}</span>
            </button>
          </li>
        ))}
        {series.length > legend.length && (
          <li>
            <button class="plain soft" onClick={() => setFullLegend(true)}>
              and {series.length - legend.length} more
            </button>
          </li>
        )}
        {hasData && grid.series.length > SERIES_MAX && (
          <li class="warning">{grid.series.length - SERIES_MAX} series are not drawn</li>
        )}
      </ul>
      {grid && <LoadError of={live} />}
      {grid && <MissingData warnings={grid.warnings} infos={isCoarse(range) || !hasData ? grid.infos : []} />}
    </figure>
  )
}

/** cantal's notes on the nodes and periods that a result lacks. */
export function MissingData({ warnings, infos = [] }: { warnings: string[]; infos?: string[] }) {
  return (
    <>
      {warnings.slice(0, WARNINGS_MAX).map((text) => (
        <p key={text} class="small warning">
          {text}
        </p>
      ))}
      {warnings.length > WARNINGS_MAX && (
        <p class="small warning" title={warnings.join("\n")}>
          and {warnings.length - WARNINGS_MAX} more
        </p>
      )}
      {infos.length > 0 && (
        <p class="small soft one-line" title={infos.join("\n")}>
          {infos.join("; ")}
        </p>
      )}
    </>
  )
}

/** A value between two gaps has no line, so it is drawn as a dot. */
function isolatedPoints(plot: uPlot, series: number): number[] {
  const values = plot.data[series] as (number | null)[]
  return [...values.keys()].filter((i) => values[i] != null && values[i - 1] == null && values[i + 1] == null)
}

function zoomToSelection(plot: uPlot): void {
  const { left, width } = plot.select
  if (width < DRAG_MIN_PX) return // a click
  const [from, to] = [left, left + width].map((x) => Math.round(plot.posToVal(x, "x")) * 1000)
  setParams(rangeParams({ from, to }), "push")
}

export function textOf(labels: Labels): string {
  const { __name__: name = "", ...rest } = labels
  const inside = Object.entries(rest)
    .map(([key, value]) => `${key}="${value}"`)
    .join(", ")
  return inside === ""
    ? name || "value"
    : Object.keys(rest).length === 1 && name === ""
      ? Object.values(rest)[0]!
      : `${name}{${inside}}`
}

function lastIndex(series: Grid["series"]): number {
  const count = series[0]?.values.length ?? 0
  for (let i = count - 1; i > count - 4 && i > 0; i--) if (series.some((one) => one.values[i] !== null)) return i
  return count - 1
}

function columnsOf(grid: Grid, series: Grid["series"]): uPlot.AlignedData {
  const times = Array.from({ length: grid.count }, (_, i) => grid.start + i * grid.step)
  return [times, ...series.map((one) => one.values)]
}

function optionsOf(
  place: HTMLElement,
  colours: string[],
  unit: Unit,
  most: number | undefined,
  height: number,
  setCursor: (index: number | null) => void,
): uPlot.Options {
  const style = getComputedStyle(place)
  const [soft, line] = [style.getPropertyValue("--soft"), style.getPropertyValue("--line")]
  const font = `12px ${style.fontFamily}`
  const axis = { stroke: soft, font, ticks: { show: false } }
  return {
    width: place.clientWidth,
    height,
    legend: { show: false },
    padding: [14, PADDING_PX, 0, 0],
    cursor: {
      // All graphs of a page share the cursor, but only one reports a selection.
      sync: { key: "time", setSeries: false, filters: { pub: (type) => type !== "mouseup" && type !== "mousedown" } },
      points: { size: 5 },
      drag: { x: true, y: false, setScale: false },
    },
    hooks: {
      setSelect: [zoomToSelection],
      setCursor: [
        (plot) => setCursor(plot.cursor.left === undefined || plot.cursor.left < 0 ? null : (plot.cursor.idx ?? null)),
      ],
    },
    scales: {
      x: { time: true },
      y: { range: (_plot, min, max) => [Math.min(0, min * 1.1), most ?? (max > 0 ? max * 1.1 : 1)] },
    },
    axes: [
      {
        ...axis,
        grid: { show: false },
        size: 24,
        space: 54,
        values: (_plot, splits, _i, _space, step) => splits.map((at) => tickLabel(at * 1000, step)),
      },
      {
        ...axis,
        grid: { stroke: line, width: 1 },
        size: AXIS_PX,
        space: 24,
        ...(unit.startsWith("bytes") ? { incrs: POWERS } : {}),
        values: (_plot, splits) => splits.map((value) => (value === 0 ? "0" : withUnit(unit, value))),
      },
    ],
    series: [
      {},
      ...colours.map((stroke) => ({
        stroke,
        width: 1.5,
        points: { show: false, filter: isolatedPoints, size: 4, fill: stroke },
        spanGaps: false,
      })),
    ],
  }
}

/** Canvases do not follow the colour scheme by themselves. */
function useDark(): boolean {
  const query = matchMedia("(prefers-color-scheme: dark)")
  const [dark, setDark] = useState(query.matches)
  useEffect(() => {
    const changed = () => setDark(query.matches)
    query.addEventListener("change", changed)
    return () => query.removeEventListener("change", changed)
  }, [])
  return dark
}
