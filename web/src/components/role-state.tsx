/** The state of a role or project: ready count, rollout progress, job runs and missing instances. */
import type { InstanceInfo, JobRun, RoleInfo, Unplaced } from "../api/types.ts"
import { duration, time } from "../lib/format.ts"

type Props = { name: string; role: RoleInfo; instances: InstanceInfo[] }

export function readyCount(role: RoleInfo, instances: InstanceInfo[]): string {
  const unknown = instances.filter((one) => one.state === "unknown").length
  return `${role.ready} of ${role.wanted} ready${unknown > 0 ? `, ${unknown} unknown` : ""}`
}

export function RolloutProgress({ name, role: { update, wanted }, instances }: Props) {
  if (update === null) return null
  const reverses = update.direction === "backward"
  const [from, to] = reverses ? [update.to, update.from] : [update.from, update.to]
  const done = instances.filter((one) => one.version === to && one.state === "ready").length
  const percent = Math.min(100, Math.round((100 * done) / (wanted || 1)))
  return (
    <div class={`progress update${reverses ? " back" : ""}`}>
      <div class="track" role="progressbar" aria-label={`Update of ${name}`} aria-valuenow={percent}>
        <i style={`width:${percent}%`} />
      </div>
      <p class="small">
        {reverses || update.rollback ? "Rolling back" : "Updating"} from {from} to {to}: {done} of {wanted} so far
        <span class="soft">
          {update.step && `; step: ${update.step}`}
          {update.paused ? "; paused" : update.waits_for && `; waiting for ${update.waits_for}`}
        </span>
      </p>
    </div>
  )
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
