/** Time series on a sliding window, extended with each response. */
export type Labels = Record<string, string>
export type SeriesFound = { metric: Labels; values: [number, string][] }

/** Series over one time axis, in seconds; null where there is no sample. */
export type Grid = {
  start: number
  step: number
  count: number
  series: { query: number; labels: Labels; values: (number | null)[] }[]
  warnings: string[]
  infos?: string[]
}

/** The part of the old grid that is still in the window, overwritten by what is new. */
export function extendGrid(
  before: Grid | undefined,
  results: SeriesFound[][],
  window: { start: number; from: number; step: number; count: number; warnings: string[] },
): Grid {
  const { start, from, step, count, warnings } = window
  const series = new Map<string, Grid["series"][number]>()
  const row = (query: number, labels: Labels) => {
    const key = `${query} ${JSON.stringify(Object.entries(labels).sort())}`
    let found = series.get(key)
    if (found === undefined) series.set(key, (found = { query, labels, values: new Array(count).fill(null) }))
    return found.values
  }
  if (before !== undefined && before.step === step) {
    const shift = Math.round((start - before.start) / step)
    const kept = Math.round((from - start) / step)
    for (const old of before.series) {
      const part = old.values.slice(shift, shift + kept)
      if (part.every((value) => value === null)) continue
      const values = row(old.query, old.labels)
      part.forEach((value, index) => (values[index] = value))
    }
  }
  results.forEach((result, query) => {
    for (const { metric, values: samples } of result) {
      const values = row(query, metric)
      for (const [time, text] of samples) {
        const index = Math.round((time - start) / step)
        const value = Number(text.replace("Inf", "Infinity"))
        if (index >= 0 && index < count) values[index] = Number.isFinite(value) ? value : null
      }
    }
  })
  return { start, step, count, series: [...series.values()], warnings }
}
