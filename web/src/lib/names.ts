/** The names of instances as users see them. `manor.model.names.name_instance` has the same rule. */
import type { OutputLine } from "../api/types.ts"

/** `shop/web-a.0` and its successor `shop/web-b.0` are both `shop/web.0`, and `shop/cmd.migrate` is `shop/migrate`. */
export function nameInstance(instance: string): string {
  const job = /(^|\/)cmd\./
  if (job.test(instance)) return instance.replace(job, "$1")
  return instance.replace(/-[ab](?:-(\d+))?\.(\d+)$/, (_, portIndex, index) => `.${portIndex ?? index}`)
}

/** The service of a lithos entry, such as `shop/web-b` or `cmd.migrate`. */
export const nameService = (entry: string): string => entry.replace(/^(.*\/)?(cmd\.)?|-[ab](-\d+)?$/g, "")

/** A line's text, with that name in the marker of a start or an exit. */
export const withInstanceName = ({ instance, text }: Pick<OutputLine, "instance" | "text">): string =>
  text.replace(
    /^((?:\S+ )?----- (?:Starting|Process) ")[^"]+(?=".* -----$)/,
    (_, before) => before + nameInstance(instance),
  )
