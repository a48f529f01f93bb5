/** The state of a role or project: ready count, rollout progress, job runs and missing instances. */
import type { InstanceInfo, JobRun, ProjectSummary, RoleInfo, Unplaced, Update } from "../api/types.ts"
import { replacementOf } from "../lib/cluster.ts"
import { duration, listed, plural, time } from "../lib/format.ts"
import { useProjects } from "./projects.tsx"
import { Prose } from "./prose.tsx"

type Props = { name: string; role: RoleInfo; instances: InstanceInfo[] }

export function readyCount(role: RoleInfo, instances: InstanceInfo[]): string {
  const unknown = instances.filter((one) => one.state === "unknown").length
  const looping = instances.filter((one) => one.crash_loop).length
  const parts = [
    `${role.ready} of ${role.wanted} ready`,
    looping && `${looping} in a crash loop`,
    unknown && `${unknown} unknown`,
  ]
  return parts.filter(Boolean).join(", ")
}

export function RolloutProgress({ name, role: { update, wanted }, instances }: Props) {
  const project = useProjects()?.get(name)
  if (update === null) return null
  const reverses = update.direction === "backward"
  const [from, to] = reverses ? [update.to, update.from] : [update.from, update.to]
  const verb = reverses || update.rollback ? "Rolling back" : "Updating"
  // The verb already names the other phases.
  const phase = update.phase && !["progressing", "reverting"].includes(update.phase) ? `, ${update.phase}` : ""
  const { text, percent } = project ? projectProgress(project, instances) : roleProgress(to, wanted, instances)
  return (
    <div class={`progress update${reverses ? " back" : ""}`}>
      <div class="track" role="progressbar" aria-label={`Update of ${name}`} aria-valuenow={percent}>
        <i style={`width:${percent}%`} />
      </div>
      <p class="small">
        {from !== to ? `${verb} from ${from} to ${to}` : reverses ? "Undoing the restart" : "Restarting"}
        {phase}: {text}
        <span class="soft">
          {update.step && !project && `; step: ${update.step}`}
          {update.paused ? "; paused" : update.waits_for && <Prose text={`; waiting for ${update.waits_for}`} />}
        </span>
      </p>
      <WhyKept update={update} />
    </div>
  )
}

/** Once the update is overdue, a problem says this. */
function WhyKept({ update: { unready, kept_because, overdue } }: { update: Update }) {
  if (!unready || !kept_because || overdue) return null
  return (
    <p class="small warning">
      <Prose text={`${unready} is not ready yet; manor waits instead of rolling back, because ${kept_because}.`} />
    </p>
  )
}

function roleProgress(version: string, wanted: number, instances: InstanceInfo[]) {
  const done = instances.filter((one) => one.version === version && one.state === "ready").length
  return { text: `${done} of ${wanted} so far`, percent: Math.min(100, Math.round((100 * done) / (wanted || 1))) }
}

function projectProgress({ replacing }: ProjectSummary, instances: InstanceInfo[]) {
  const { services, ready, old, percent } = replacementOf(replacing, instances)
  if (services.length === 0) return { text: "no service is replaced", percent }
  return { text: `${plural(ready, "new instance")} of ${listed(services, 5)} ready, ${old} old left`, percent }
}

export function LastRun({ run: { status, exit, started, ended, node, last_line } }: { run: JobRun }) {
  const failed = status !== "done"
  return (
    <>
      <span class={failed ? "critical" : ""}>
        {!failed ? "succeeded" : exit === null ? "interrupted" : `exit status ${exit}`}
      </span>{" "}
      <span class="soft">
        at {time(started)} on {node}, took {duration((ended ?? started) - started)}
      </span>
      {failed && <div class="small mono">{last_line}</div>}
    </>
  )
}

export function WhyUnplaced({ of: { daemon, count, nodes } }: { of: Unplaced }) {
  return (
    <details>
      <summary class="critical">
        Why {count} of {daemon} cannot be placed
      </summary>
      <ul>
        {Object.entries(nodes).map(([node, reason]) => (
          <li key={node}>
            {node}: {reason}
          </li>
        ))}
      </ul>
    </details>
  )
}
