/** Instances as small blocks: the colour is the role, the shape is the state. */
import { isKind, type Instance } from "../lib/cluster.ts"
import { plural } from "../lib/format.ts"
import { nameInstance } from "../lib/names.ts"

const GOLDEN_ANGLE = 137.5
const hues = new Map<string, number>()

/** Roles get their hues in order, as far from each other as possible. */
export function assignRoleColours(names: Iterable<string>): void {
  for (const name of names) if (!hues.has(name)) hues.set(name, 160 + hues.size * GOLDEN_ANGLE)
}

/** Grey until the role is known, so that it never changes from one colour to another. */
export function colourOf(role: string): string {
  const hue = hues.get(role)
  return hue === undefined ? "var(--line)" : toned(hue)
}

/** A role's colour may be green, which must not suggest health while the role fails. */
export function instanceColour(instance: Instance): string {
  if (stateOf(instance) === "failing") return "var(--critical)"
  return instance.isRoleFailing ? "oklch(var(--lightness) 0 0)" : colourOf(instance.role)
}

export const toned = (hue: number): string => `oklch(var(--lightness) var(--chroma) ${Math.round(hue % 360)})`

const STATE_LABELS: Record<Instance["state"], string> = {
  ready: "ready",
  starting: "starting",
  stopping: "stopping",
  failing: "failing",
  pending: "not started yet",
  unknown: "unknown",
}

/** An instance may be ready between two crashes, or while it fails its requests. */
function stateOf({ state, problem, isServiceFailing }: Instance): Instance["state"] {
  const isLooping = problem !== undefined && isKind(problem, "crash_loop")
  return isLooping || (isServiceFailing && state === "ready") ? "failing" : state
}

export function Blocks({ instances, newer }: { instances: Instance[]; newer?: string | undefined }) {
  const states = Map.groupBy(instances, stateOf)
  const label = [...states].map(([state, some]) => `${some.length} ${STATE_LABELS[state]}`).join(", ")
  if (instances.length === 0) return <span class="small soft">no instances</span>
  return (
    <div class="blocks" role="img" aria-label={`${plural(instances.length, "instance")}: ${label}`}>
      {instances.map((one) => (
        <i
          key={`${one.node} ${one.name}`}
          class={`block ${stateOf(one)}${newer !== undefined && one.version === newer ? " new" : ""}`}
          style={`--role:${instanceColour(one)}`}
          title={`${nameInstance(one.name)} ${one.version} on ${one.node}: ${stateLabel({ ...one, state: stateOf(one) })}`}
        />
      ))}
    </div>
  )
}

/** An instance that has exited for good counts as ready if it succeeded. */
export function stateLabel({ state, exited, crash_loop }: Instance): string {
  if (crash_loop) return "crash loop"
  return !exited ? STATE_LABELS[state] : state === "ready" ? "completed" : "failed"
}
