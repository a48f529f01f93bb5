/** Finds the periods in which requests failed, and the releases of a period. Times are in milliseconds. */
import type { Period, ReleaseInfo } from "../api/types.ts"
import type { Grid } from "../api/series.ts"
import { MINUTE_MS } from "../api/time-range.ts"

export type Interval = { from: number; to: number }

/** `peak` is the start of the step with the most errors. */
export type Incident = Interval & { errors: number; peak: number }

export const ERROR_SHARE_MIN = 0.01
const SUSPECT_MS = 10 * MINUTE_MS // an update and its watch
const QUIET_STEPS_MAX = 2 // within one incident

export const total = (values: (number | null)[]): number => values.reduce<number>((sum, value) => sum + (value ?? 0), 0)

export const valuesOf = (grid: Grid, query: number) =>
  grid.series.find((series) => series.query === query)?.values ?? []

/** The grid's first query counts each step's errors in the services that reach ERROR_SHARE_MIN. */
export function findIncidents(grid: Grid): Incident[] {
  const stepMs = grid.step * 1000
  const incidents: Incident[] = []
  let most = 0
  valuesOf(grid, 0).forEach((errors, index) => {
    if (!errors) return
    const to = grid.start * 1000 + index * stepMs
    const step = { from: to - stepMs, to }
    let incident = incidents.at(-1)
    if (incident === undefined || step.from - incident.to > QUIET_STEPS_MAX * stepMs) {
      incident = { ...step, errors: 0, peak: step.from }
      incidents.push(incident)
      most = 0
    }
    incident.to = to
    incident.errors += errors
    if (errors > most) incident.peak = step.from
    most = Math.max(most, errors)
  })
  return incidents
}

/** The start of the step with the highest value; of equal ones, the nearest to a time. */
export function peakOf(grid: Grid, near: number): number {
  const steps = Array.from({ length: grid.count }, (_, index) => ({
    from: (grid.start + (index - 1) * grid.step) * 1000,
    value: Math.max(0, ...grid.series.map((series) => series.values[index] ?? 0)),
  }))
  const distance = (from: number) => Math.abs(from + grid.step * 500 - near)
  return steps.sort((a, b) => b.value - a.value || distance(a.from) - distance(b.from))[0]!.from
}

/** When each release ran, oldest first. Older nodes record no periods. */
export const runsOf = (releases: ReleaseInfo[]): (Period & { release: ReleaseInfo })[] =>
  releases
    .flatMap((release) => (release.periods ?? []).map((period) => ({ ...period, release })))
    .sort((a, b) => a.since - b.since)

/** The releases that ran in an interval, newest first. */
export const runningIn = (releases: ReleaseInfo[], { from, to }: Interval): ReleaseInfo[] =>
  releases.filter((release) => release.periods?.some(({ since, until }) => since < to && (until ?? Infinity) > from))

/** The ingress names two versions during an update, because it cannot tell which one responded. */
export type Served = { service: string; versions: string[]; errors: number; requests: number }

/**
 * The failed release with which the errors began, or else the one that served the most of them.
 * A service that a deployment left unchanged may keep an older version, so only releases that ran are considered.
 */
export function mostFailing(releases: ReleaseInfo[], served: Served[], interval: Interval): ReleaseInfo | undefined {
  const shareAlone = (service: string, version: string) => {
    const alone = served.find((row) => row.service === service && row.versions.join() === version)
    return alone ? alone.errors / alone.requests : 0
  }
  // Errors during an update go to the oldest version that fails similarly by itself, or else to the newest.
  const culpritOf = ({ service, versions, errors, requests }: Served) => {
    const involved = releases.filter(({ version }) => versions.includes(version))
    return involved.findLast(({ version }) => shareAlone(service, version) >= errors / requests / 2) ?? involved[0]
  }
  const errorsOf = (release: ReleaseInfo) =>
    total(served.filter((row) => culpritOf(row) === release).map((row) => row.errors))
  const atFirst = runningIn(releases, { from: interval.from, to: Math.min(interval.to, interval.from + MINUTE_MS) })
  const failed = atFirst.findLast((release) => release.result === "failed" && errorsOf(release) > 0)
  if (failed) return failed // its predecessor fails too, until it has started again
  const running = runningIn(releases, interval)
  const candidates = running.length > 0 ? running : releases.filter(errorsOf)
  return candidates.toSorted((a, b) => errorsOf(b) - errorsOf(a))[0]
}

/** How long a release had run when an incident began, if nothing links the two. A dead node causes errors too. */
export function unsuspectedFor({ result, verdict, periods }: ReleaseInfo, { from, to }: Interval): number | undefined {
  const since = periods?.findLast((period) => period.since < to)?.since
  if (since === undefined || result === "failed" || result === "rolled back" || verdict?.outcome === "worse") return
  const passedAt = verdict?.outcome === "passed" ? (verdict.until ?? 0) : 0
  const suspectUntil = passedAt > since ? passedAt : since + SUSPECT_MS
  return from > suspectUntil ? from - since : undefined
}
