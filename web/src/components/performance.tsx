/** Graphs of the requests, resource usage and restarts of a role or project. */
import { fetchGrid } from "../api/cantal.ts"
import { useData } from "../api/polling.ts"
import type { Project, RoleInfo } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { graphGroups, type Instance } from "../lib/cluster.ts"
import { duration } from "../lib/format.ts"
import {
  linePerService,
  oneLine,
  TRAFFIC,
  USAGE,
  USAGE_PER_INSTANCE,
  type GraphSpec,
  type Lines,
} from "../lib/graph-queries.ts"
import { peakOf } from "../lib/incidents.ts"
import { setParams } from "../lib/router.ts"
import { gridOf, isCoarse, minuteParams, minutesOf, windowOf, type TimeRange } from "../api/time-range.ts"
import { TimeRangePicker } from "./controls.tsx"
import { Graph } from "./graph.tsx"
import { decisionMarkers, releaseMarkers } from "./markers.tsx"

const CLICK_TOLERANCE_STEPS = 4 // a spike can be one pixel wide

function queriesOf({ query, ingress }: GraphSpec, role: string, lines: Lines[], seconds: number): string[] {
  const queries = lines.map((line) => query(line, seconds))
  if (!ingress) return queries
  return [...queries, `label_replace(${ingress(role, seconds)}, "daemon", "$1 at the ingress", "daemon", "(.*)")`]
}

function graphProps(spec: GraphSpec, role: string, lines: Lines[], range: TimeRange) {
  const { title, unit, empty } = spec
  const seconds = unit === "count" ? Math.max(60, windowOf(range)) : windowOf(range) // the archive counts whole minutes
  return {
    title: unit === "count" ? `${title} per ${duration(seconds * 1000)}` : title,
    queries: queriesOf(spec, role, lines, seconds),
    unit,
    empty,
    range,
    height: 130,
  }
}

type Props = { name: string; instances: Instance[]; range: TimeRange }

export function Performance({ name, role, instances, range }: Props & { role: RoleInfo }) {
  const groups = graphGroups(isCoarse(range) ? { ...role, update: null } : role, instances)
  const lines = groups.map((group) => oneLine(group.matcher))
  const markers = decisionMarkers(useData(api.decisions({ role: name }, range))?.decisions)
  return (
    <section aria-labelledby="performance">
      <div class="title">
        <h2 id="performance">Performance</h2>
        <TimeRangePicker range={range} />
      </div>
      <div class="graphs three">
        {[...TRAFFIC, ...(isCoarse(range) ? USAGE : USAGE_PER_INSTANCE)].map((spec) => (
          <Graph
            key={spec.title}
            {...graphProps(spec, name, lines, range)}
            names={groups.map((group) => group.name)}
            markers={markers}
          />
        ))}
      </div>
    </section>
  )
}

type ProjectProps = Props & { project: Project; of: "traffic" | "usage"; minute?: number }

/** A click selects the minute nearby in which the graph is highest. */
export function ProjectGraphs({ name, project, instances, range, of, minute }: ProjectProps) {
  const comparesVersions = project.role.update !== null && range.span !== undefined && !isCoarse(range)
  const groups = comparesVersions ? graphGroups(project.role, instances) : undefined
  const sandbox = project.role.sandbox || name
  const lines = groups?.map((group) => oneLine(group.matcher)) ?? [linePerService(sandbox)]
  const markers = releaseMarkers(project.releases)
  const select = async (spec: GraphSpec, at: number) => {
    const tolerance = CLICK_TOLERANCE_STEPS * gridOf(range).step * 1000
    const steps = minutesOf({ from: at - tolerance, to: at + tolerance })
    const grid = await fetchGrid(queriesOf(spec, name, lines, steps.step), steps).catch(() => undefined)
    setParams(minuteParams(grid ? peakOf(grid, at) : at), "push")
  }
  return (
    <div class="graphs three">
      {(of === "traffic" ? TRAFFIC : comparesVersions ? USAGE_PER_INSTANCE : USAGE).map((spec) => (
        <Graph
          key={spec.title}
          {...graphProps(spec, name, lines, range)}
          names={groups?.map((group) => group.name)}
          markers={markers}
          selected={minute}
          select={(at) => void select(spec, at)}
        />
      ))}
    </div>
  )
}
