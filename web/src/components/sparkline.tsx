/** A small graph without axes; what is missing is a gap. */
import type { Grid } from "../api/cantal.ts"

const HEIGHT = 20

export function Sparkline({ values, most }: { values: (number | null)[] | undefined; most: number }) {
  if (values === undefined) return <svg class="spark" aria-hidden="true" />
  const { line, area } = drawn(values, most)
  return (
    <svg
      class="spark"
      viewBox={`0 0 ${Math.max(1, values.length - 1)} ${HEIGHT}`}
      preserveAspectRatio="none"
      aria-hidden="true"
    >
      <path class="area" d={area} />
      <path class="line" d={line} />
    </svg>
  )
}

function drawn(values: (number | null)[], most: number): { line: string; area: string } {
  let [line, area] = ["", ""]
  let began = -1
  for (let x = 0; x <= values.length; x++) {
    const value = values[x] ?? null
    if (value === null) {
      if (began >= 0) area += `V${HEIGHT}H${began}z`
      began = -1
      continue
    }
    const y = Math.round(10 * (HEIGHT - 1 - (HEIGHT - 2) * Math.min(1, value / (most || 1)))) / 10
    line += `${began < 0 ? "M" : "L"}${x} ${y}`
    area += began < 0 ? `M${x} ${HEIGHT}V${y}` : `L${x} ${y}`
    if (began < 0) began = x
  }
  return { line, area }
}

/** The series of each node, by its name, and the greatest value of all. */
export function byInstance(grid: Grid | undefined): { of: Map<string, (number | null)[]>; most: number } {
  const of = new Map<string, (number | null)[]>()
  let most = 0
  for (const { labels, values } of grid?.series ?? []) {
    of.set(labels["instance"] ?? "", values)
    for (const value of values) if (value !== null && value > most) most = value
  }
  return { of, most }
}

/** The newest value; the very last point may still be missing. */
export function newest(values: (number | null)[] | undefined): number | null {
  return values?.at(-1) ?? values?.at(-2) ?? values?.at(-3) ?? null
}
