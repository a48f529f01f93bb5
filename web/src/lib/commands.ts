/** Command lines that the UI suggests, and who may run an action. */
import type { Caller } from "../api/types.ts"
import type { Action } from "../api/verwalter.ts"

const quote = (word: string) => (/^[\w.,:/@%+=-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`)

export const commandOf = (action: Action): string => ["verwalter-ctl", ...argumentsOf(action)].map(quote).join(" ")

function argumentsOf(action: Action): string[] {
  if ("node" in action) return ["node", action.node, action.action.replace("_node", "")]
  if ("daemon" in action) return ["scale", action.role, action.daemon, String(action.count)]
  if ("version" in action) return ["update", action.role, action.action.replace("_update", ""), action.version]
  return action.action === "restart" ? ["restart", action.role] : ["update", action.role, action.action]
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
