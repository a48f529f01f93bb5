/** A project's named volumes, as `manor volumes` lists them. */
import { useData, useLive } from "../api/polling.ts"
import type { Project, VolumeInfo } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { bytes, listed, time } from "../lib/format.ts"
import { link } from "../lib/router.ts"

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
              <th>Size</th>
              <th class="rare">Used by</th>
              <th>Last backup</th>
              <th class="rare">Next backup</th>
            </tr>
          </thead>
          <tbody>
            {volumes.map((volume) => {
              const shortName = withoutProject(volume.name)
              return (
                <tr key={volume.name}>
                  <td>
                    <strong>{shortName}</strong>
                  </td>
                  <td>
                    <Holders volume={volume} />
                  </td>
                  <td class="nowrap">
                    <Size project={name} volume={shortName} node={volume.node} />
                  </td>
                  <td class="rare">{volume.users?.map(withoutProject).join(", ") || "–"}</td>
                  <td>
                    <LastBackups volume={volume} />
                  </td>
                  <td class="rare">
                    <NextBackups offSite={volume.next_off_site} stored={role.jobs[`backup-${shortName}`]?.next_at} />
                  </td>
                </tr>
              )
            })}
          </tbody>
        </table>
      </div>
      <p class="small soft">
        To save, load or move one, see <code class="nowrap">manor volumes --help</code>.
      </p>
    </section>
  )
}

/** The newest backup of each kind. */
function LastBackups({ volume: { off_site: offSite, backups, saved } }: { volume: VolumeInfo }) {
  const stored = backups?.[0]
  if (!offSite && !stored && !saved) return <span class="warning">never</span>
  return (
    <>
      {offSite && (
        <div>
          {time(offSite.ts)}
          <span class="soft">, off-site</span>
          {offSite.drill_passed === true && <span class="soft">, drill passed</span>}
          {offSite.drill_passed === false && <span class="critical">, drill failed</span>}
        </div>
      )}
      {saved && (
        <div>
          {time(saved.ts)}
          <span class="soft">, saved to {saved.place}</span>
        </div>
      )}
      {stored && (
        <div>
          {time(stored.ts)}
          <span class="soft">, on {listed(stored.hosts)}</span>
        </div>
      )}
    </>
  )
}

/** When each kind of backup is due. */
function NextBackups({
  offSite = "unknown",
  stored,
}: {
  offSite: VolumeInfo["next_off_site"]
  stored?: number | null
}) {
  if (typeof offSite !== "number" && !stored)
    return <span class="soft">{offSite === "never" ? "not scheduled" : "unknown"}</span>
  return (
    <>
      {typeof offSite === "number" && (
        <div>
          {time(offSite)}
          <span class="soft">, off-site{offSite < Date.now() && ", due"}</span>
        </div>
      )}
      {stored && (
        <div>
          {time(stored)}
          <span class="soft">, in the cluster</span>
        </div>
      )}
    </>
  )
}

/** A node that is dead, or runs an older manor, tells no size. */
function Size({ project, volume, node }: { project: string; volume: string; node?: string | null }) {
  const { data = {}, error } = useLive(node ? api.volumeSizes(project, node) : null)
  if (error !== undefined)
    return (
      <span class="soft" title={error.message}>
        unknown
      </span>
    )
  return <>{Object.hasOwn(data, volume) ? bytes(data[volume]!) : "–"}</>
}

/** The node of a volume, and those with another copy. A global service's volume has only copies. */
function Holders({ volume: { node, copies = [], replicated } }: { volume: VolumeInfo }) {
  const nodes = useData(api.briefNodes())
  const state = !node || !nodes ? "alive" : Object.hasOwn(nodes, node) ? nodes[node]!.state : "removed"
  if (!node) return <>{listed(copies)}</>
  return (
    <>
      <a href={link("node", { name: node })}>{node}</a>
      {(state === "dead" || state === "removed") && <span class="critical"> ({state})</span>}
      {replicated && <div class="small">replicated</div>}
      {copies.length > 0 && <div class="small warning">stale copy on {listed(copies)}</div>}
    </>
  )
}
