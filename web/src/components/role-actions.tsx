/** What an operator can do with a role: deploy, roll back, restart, scale, and control a rollout. */
import { useState } from "preact/hooks"
import type { RoleInfo, Update } from "../api/types.ts"
import type { Action } from "../api/verwalter.ts"
import { suggestedVersion } from "../lib/cluster.ts"
import { plural } from "../lib/format.ts"
import { ActionButton, useMayAct } from "./dialog.tsx"

type Props = { name: string; role: RoleInfo }

export function RoleActions({ name, role }: Props) {
  if (!useMayAct(name) || role.version === null) return null
  return (
    <div class="row">
      {role.update ? <RolloutButtons name={name} update={role.update} /> : <Deploy name={name} role={role} />}
      <RollbackButton name={name} role={role} />
      {role.update === null && (
        <ActionButton
          action={{ role: name, action: "restart" }}
          title={`Restart ${name}?`}
          text={`This replaces ${plural(role.wanted, "instance")} of ${role.version}, as an update would.`}
          confirm="Restart"
        >
          Restart …
        </ActionButton>
      )}
    </div>
  )
}

export function RollbackButton({ name, role: { update, rollback_to, version } }: Props) {
  const hasAction = rollback_to !== undefined // other schedulers can only revert a running update
  const target = hasAction ? rollback_to : update?.from
  if (!target || update?.direction === "backward" || update?.rollback) return null
  const action: Action = hasAction
    ? { role: name, action: "rollback", version: target }
    : { role: name, action: "revert" }
  if (update !== null && update.from === update.to)
    return (
      <ActionButton
        action={action}
        title={`Undo the restart of ${name}?`}
        text="The new instances are replaced again."
        confirm="Undo"
        danger
      >
        Undo the restart …
      </ActionButton>
    )
  return (
    <ActionButton
      action={action}
      title={`Roll ${name} back to ${target}?`}
      text={`Instances of ${update?.to ?? version} are replaced by ${target}. Database migrations are not undone.`}
      confirm="Roll back"
      danger
    >
      Roll back to {target} …
    </ActionButton>
  )
}

/** An older or failed version is never preselected, and never gets the primary button. */
function Deploy({ name, role }: Props) {
  const [picked, setPicked] = useState("")
  const others = role.versions.filter((one) => one !== role.version)
  const suggested = suggestedVersion(role)
  const version = others.includes(picked) ? picked : (suggested ?? "")
  const failure = role.failed_versions[version]
  const note = (one: string) => {
    if (role.failed_versions[one]) return role.failed_versions[one].manual ? " (rolled back)" : " (failed)"
    return role.versions.indexOf(one) > role.versions.indexOf(role.version!) ? " (older)" : ""
  }
  if (others.length === 0) return null
  return (
    <>
      <select aria-label="Version" value={version} onChange={(event) => setPicked(event.currentTarget.value)}>
        {suggested === undefined && <option value="">Other version</option>}
        {others.map((one) => (
          <option key={one} value={one}>
            {one + note(one)}
          </option>
        ))}
      </select>
      {version !== "" && (
        <ActionButton
          action={{ role: name, action: "start_update", version }}
          title={`Deploy ${version} of ${name}?`}
          text={`This replaces ${plural(role.wanted, "instance")} of ${role.version}, following the role's update policy.`}
          warning={failure && `${version} was rolled back before: ${failure.reason}`}
          confirm="Deploy"
          primary={version === suggested}
          danger={version !== suggested}
        >
          Deploy {version} …
        </ActionButton>
      )}
    </>
  )
}

export function RolloutButtons({ name, update }: { name: string; update: Update }) {
  if (update.paused)
    return (
      <ActionButton
        action={{ role: name, action: "resume" }}
        title={`Resume the update to ${update.to}?`}
        text="The next instances are replaced."
        warning={update.reason ? `It was paused because of: ${update.reason}` : undefined}
        confirm="Resume"
        primary={!update.reason}
      >
        Resume …
      </ActionButton>
    )
  return (
    <>
      {update.holding && (
        <ActionButton
          action={{ role: name, action: "proceed" }}
          title="Proceed to the next step?"
          text="The hold ends now."
          confirm="Proceed"
          primary
        >
          Proceed …
        </ActionButton>
      )}
      <ActionButton
        action={{ role: name, action: "pause" }}
        title={`Pause the update to ${update.to}?`}
        text="Both versions keep their instances until you resume or roll back."
        confirm="Pause"
      >
        Pause …
      </ActionButton>
    </>
  )
}

export function ScaleButtons({ role, daemon, count }: { role: string; daemon: string; count: number }) {
  if (!useMayAct(role)) return null
  const scaleTo = (wanted: number) => ({
    action: { role, action: "scale" as const, daemon, count: wanted },
    title: `Scale ${daemon} from ${count} to ${wanted}?`,
    text: "This overrides the declared count and autoscaling until you choose “auto”. For a per-node daemon it is the count on each node.",
    warning: wanted === 0 ? "This stops its last instance." : undefined,
    danger: wanted === 0,
    confirm: "Scale",
  })
  return (
    <span class="choice">
      <ActionButton {...scaleTo(count - 1)} label={`Scale ${daemon} down`} disabled={count === 0}>
        −
      </ActionButton>
      <ActionButton {...scaleTo(count + 1)} label={`Scale ${daemon} up`}>
        +
      </ActionButton>
      <ActionButton
        action={{ role, action: "scale", daemon, count: "auto" }}
        title={`Scale ${daemon} as declared?`}
        text="The declared count or autoscaling applies again."
        confirm="Scale"
      >
        auto
      </ActionButton>
    </span>
  )
}
