/** Instances as small blocks: the colour is the role, the shape is the state. */
import { isKind, type Instance } from "../lib/cluster.ts"
import { plural } from "../lib/format.ts"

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

export const toned = (hue: number): string => `oklch(var(--lightness) var(--chroma) ${Math.round(hue % 360)})`

const STATE_LABELS: Record<Instance["state"], string> = {
  ready: "ready",
  starting: "starting",
  stopping: "stopping",
  failing: "failing",
  pending: "not started yet",
  unknown: "unknown",
}

/** Between two crashes an instance may be ready. */
const stateOf = (one: Instance) => (one.problem && isKind(one.problem, "crash_loop") ? "failing" : one.state)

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
          style={`--role:${colourOf(one.role)}`}
          title={`${one.name} ${one.version} on ${one.node}: ${stateLabel({ ...one, state: stateOf(one) })}`}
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
