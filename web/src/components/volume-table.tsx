/** A project's named volumes, as `manor volumes` lists them. */
import { useData } from "../api/polling.ts"
import type { Project, VolumeInfo } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { listed, time } from "../lib/format.ts"
import { link } from "../lib/router.ts"
import { Command } from "./dialog.tsx"

export function VolumeTable({ name, project: { volumes, role } }: { name: string; project: Project }) {
  if (volumes.length === 0) return null
  const withoutProject = (text: string) => text.slice(text.indexOf("/") + 1)
  return (
    <section aria-labelledby="volumes">
      <h2 id="volumes">Volumes</h2>
      <div class="wide">
        <table aria-labelledby="volumes">
          <thead>
            <tr>
              <th>Volume</th>
              <th>Node</th>
              <th class="rare">Used by</th>
              <th>Last backup</th>
              <th class="rare">Next backup</th>
            </tr>
          </thead>
          <tbody>
            {volumes.map((volume) => {
              const [shortName, backup] = [withoutProject(volume.name), volume.backups?.[0]]
              const nextAt = role.jobs[`backup-${shortName}`]?.next_at
              return (
                <tr key={volume.name}>
                  <td class="breaks">
                    <strong>{shortName}</strong>
                  </td>
                  <td>
                    <Holders volume={volume} />
                  </td>
                  <td class="rare">{volume.users?.map(withoutProject).join(", ") || "–"}</td>
                  <td>
                    {backup ? time(backup.ts) : "never"}
                    {backup && <span class="soft">, on {listed(backup.hosts)}</span>}
                  </td>
                  <td class="rare">{nextAt ? time(nextAt) : <span class="soft">not scheduled</span>}</td>
                </tr>
              )
            })}
          </tbody>
        </table>
      </div>
      <p class="small soft">
        <Command line={`manor volumes -p ${name}`} /> measures their sizes; its subcommands save, load and move them.
      </p>
    </section>
  )
}

/** The node of a volume, and those with another copy. A global service's volume has only copies. */
function Holders({ volume: { node, copies = [] } }: { volume: VolumeInfo }) {
  const nodes = useData(api.briefNodes())
  const state = !node || !nodes ? "alive" : Object.hasOwn(nodes, node) ? nodes[node]!.state : "removed"
  if (!node) return <>{listed(copies)}</>
  return (
    <>
      <a href={link("node", { name: node })}>{node}</a>
      {(state === "dead" || state === "removed") && <span class="critical"> ({state})</span>}
      {copies.length > 0 && <div class="small warning">stale copy on {listed(copies)}</div>}
    </>
  )
}
