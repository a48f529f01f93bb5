/** The periods in which a project's requests failed, each with its release. */
import { clusterNow } from "../api/clock.ts"
import { useState } from "preact/hooks"
import { useLive } from "../api/polling.ts"
import * as traffic from "../lib/traffic.ts"
import type { ReleaseInfo } from "../api/types.ts"
import { count, duration, listed, minuteTime, percent, plural } from "../lib/format.ts"
import {
  ERROR_SHARE_MIN,
  findIncidents,
  mostFailing,
  total,
  unsuspectedFor,
  valuesOf,
  type Incident,
  type Served,
} from "../lib/incidents.ts"
import { linkHere } from "../lib/router.ts"
import { MINUTE_MS, minuteParams, rangeParams, SPANS, type TimeRange } from "../api/time-range.ts"
import { LoadError } from "./async.tsx"
import { MissingData } from "./graph.tsx"
import { ReleaseSummary } from "./release-details.tsx"

const SHOWN_AT_ONCE = 3
const SERVED_ROWS_MAX = 4
const ZOOM_MARGIN_MS = 15 * MINUTE_MS

type Props = { name: string; releases: ReleaseInfo[] }

/** Covers at least a day unless the range is fixed, so that last night shows without being searched for. */
export function Incidents({ name, releases, range }: Props & { range: TimeRange }) {
  const span = range.span && Math.max(range.span, SPANS["24 h"])
  const live = useLive(traffic.errorsAndRequests(name, span ? { span } : range))
  const [limit, setLimit] = useState(SHOWN_AT_ONCE)
  const grid = live.data
  if (grid === undefined || grid.series.length === 0) return <LoadError of={live} />
  const errors = Math.round(total(valuesOf(grid, 1)))
  const requests = Math.round(total(valuesOf(grid, 2)))
  const incidents = findIncidents(grid).sort((a, b) => b.errors - a.errors)
  const period = !span ? "this time range" : `the last ${span === SPANS["24 h"] ? "24 h" : duration(span)}`
  return (
    <div class="incidents">
      <p>
        <strong>Server errors in {period}:</strong> {summarise(errors, requests, incidents)}.
      </p>
      <LoadError of={live} />
      <MissingData warnings={grid.warnings} infos={grid.infos} />
      {incidents.length > 0 && (
        <ul aria-label="Periods with errors, the worst first">
          {incidents.slice(0, limit).map((incident) => (
            <IncidentRow key={incident.from} name={name} releases={releases} incident={incident} />
          ))}
        </ul>
      )}
      {incidents.length > limit && (
        <p>
          <button onClick={() => setLimit(limit + 3 * SHOWN_AT_ONCE)}>
            Show smaller ones ({incidents.length - limit})
          </button>
        </p>
      )}
    </div>
  )
}

/** Each period has its own, more recent count, which a total would contradict. */
function summarise(errors: number, requests: number, incidents: Incident[]): string {
  if (errors === 0 && incidents.length === 0) return `none of ${count(requests)} requests`
  if (incidents.length === 0)
    return `${count(errors)} of ${count(requests)} requests, always below ${percent(ERROR_SHARE_MIN)}`
  const scattered = errors - Math.round(total(incidents.map((incident) => incident.errors)))
  return `in ${plural(incidents.length, "period")}${scattered > 0 ? `, apart from ${plural(scattered, "isolated error")}` : ""}`
}

function IncidentRow({ name, releases, incident }: Props & { incident: Incident }) {
  const { from, to, peak } = incident
  const served = useLive(traffic.served(name, incident))
  const release = served.data && mostFailing(releases, served.data, incident)
  const ranFor = release && unsuspectedFor(release, incident)
  const now = Math.ceil(clusterNow() / MINUTE_MS) * MINUTE_MS
  const zoomed = rangeParams({ from: from - ZOOM_MARGIN_MS, to: Math.min(to + ZOOM_MARGIN_MS, now) })
  return (
    <li>
      <div>
        <strong>
          {minuteTime(from)} to {to > clusterNow() ? "now" : minuteTime(to, from)}
        </strong>
        <div>
          <a href={linkHere({ ...zoomed, ...minuteParams(peak) })}>Graphs and logs</a>
        </div>
      </div>
      <div>
        <LoadError of={served} />
        <ServedList rows={served.data ?? []} />
      </div>
      {release && !ranFor && <ReleaseSummary release={release} />}
      {release && ranFor && (
        <p class="soft">
          This did not begin with a deployment: {release.version} had run for {duration(ranFor)}.
        </p>
      )}
    </li>
  )
}

export function ServedList({ rows }: { rows: Served[] }) {
  return (
    <ul>
      {rows.slice(0, SERVED_ROWS_MAX).map(({ service, versions, errors, requests }) => (
        <li key={`${service} ${versions}`} class={errors === 0 ? "soft" : "critical"}>
          {service} on {listed(versions)}: {count(errors)} of {count(requests)} requests failed
          {errors > 0 && ` (${percent(errors / requests)})`}
        </li>
      ))}
      {rows.length > SERVED_ROWS_MAX && <li class="soft">and {rows.length - SERVED_ROWS_MAX} more</li>}
    </ul>
  )
}
