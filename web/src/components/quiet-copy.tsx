/** The notice that a project is a quiet copy, in the words of `describe_quiet` in `model/quiet_copy.py`. */
import type { RoleInfo } from "../api/types.ts"
import { Command } from "./dialog.tsx"

export function QuietCopy({ name, role: { quiet } }: { name: string; role: RoleInfo }) {
  if (!quiet) return null
  return (
    <p role="note">
      <strong class="warning">
        This is a quiet copy of {quiet.source === name && "another cluster’s "}
        {quiet.source}.
      </strong>{" "}
      Its workers and scheduled jobs stay stopped, and it cannot connect to anything outside the project, until you run{" "}
      <Command line={`manor start -p ${name} --allow-outbound`} />
    </p>
  )
}
