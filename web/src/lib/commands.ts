/** Command lines that the UI suggests, and who may run an action. */
import type { Caller } from "../api/types.ts"
import type { Action } from "../api/verwalter.ts"

const quote = (word: string) => (/^[\w.,:/@%+=-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`)

/** The same action in a terminal; null if `manor` has no command for it, on a project. */
export function commandOf(action: Action, isProject = false): string | null {
  const words = "node" in action ? nodeCommand(action) : isProject ? projectCommand(action) : roleCommand(action)
  return words?.map(quote).join(" ") ?? null
}

type OnNode = Extract<Action, { node: string }>
type OnRole = Exclude<Action, OnNode>

function nodeCommand({ action, node }: OnNode): string[] {
  if (action === "maintenance_node") return ["verwalter-ctl", "node", node, "maintenance"]
  return ["manor", "node", action === "drain_node" ? "drain" : "activate", node]
}

function projectCommand(action: OnRole): string[] | null {
  const manor = (command: string, ...words: string[]) => ["manor", command, "-p", action.role, ...words]
  switch (action.action) {
    case "scale":
      return action.count === 0 ? manor("stop", action.daemon) : manor("scale", `${action.daemon}=${action.count}`)
    case "restart":
      return action.daemon === undefined ? manor("restart") : manor("restart", action.daemon)
    case "rollback":
      return manor("rollback", action.version)
    case "proceed":
      return manor("proceed")
    case "revert":
      return manor("rollback")
    default:
      return null
  }
}

function roleCommand(action: OnRole): string[] {
  const ctl = (command: string, ...words: string[]) => ["verwalter-ctl", command, action.role, ...words]
  if (action.action === "scale") return ctl("scale", action.daemon, String(action.count))
  if ("version" in action) return ctl("update", action.action.replace("_update", ""), action.version)
  return action.action === "restart" ? ctl("restart") : ctl("update", action.action)
}

/** Makes a command reach this cluster from any directory. */
export const forCluster = (command: string, cluster: string): string =>
  cluster === "default" ? command : `${command} --cluster ${quote(cluster)}`

/** Decides which buttons to show; the server enforces the same globs. */
export function mayActOn(caller: Caller | undefined, role: string): boolean {
  const translate = (part: string) =>
    part.length > 1 ? part.replace("[!", "[^") : ({ "*": ".*", "?": "." }[part] ?? `\\${part}`)
  const matches = (glob: string) => new RegExp(`^${glob.replace(/\[!?[\w.-]+\]|\W/g, translate)}$`, "s").test(role)
  return caller?.acts_on.some(matches) ?? false
}
