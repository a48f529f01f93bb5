/** The main facts of a project in a few lines, each with a link to its section of the page. */
import type { Project } from "../api/types.ts"
import { listed, time } from "../lib/format.ts"
import { ReleaseName } from "./release-details.tsx"
import { Protection, withoutProject } from "./volume-table.tsx"

const SERVICES_MAX = 10
const VOLUMES_MAX = 5

export function ProjectSummary({ project: { releases, role, services, volumes, guarantees } }: { project: Project }) {
  const release = releases.find(({ version }) => version === role.version)
  return (
    <nav aria-label="Summary">
      <dl class="summary">
        <dt>
          <a href="#releases">Release</a>
        </dt>
        <dd>
          {release ? <ReleaseName release={release} /> : role.version}
          {release?.origin && (
            <span class="soft">
              {" "}
              by {release.origin.deployer}, {time(release.origin.deployed_at)}
            </span>
          )}
        </dd>
        <dt>
          <a href="#services">Services</a>
        </dt>
        <dd>
          {listed(
            services.map(({ service }) => service),
            SERVICES_MAX,
          )}
        </dd>
        {volumes.length > 0 && (
          <>
            <dt>
              <a href="#volumes">Protection</a>
            </dt>
            <dd class="row">
              {volumes.slice(0, VOLUMES_MAX).map((volume) => (
                <span key={volume.name}>
                  {withoutProject(volume.name)}: <Protection volume={volume} />
                </span>
              ))}
              {volumes.length > VOLUMES_MAX && <span class="soft">and {volumes.length - VOLUMES_MAX} more</span>}
            </dd>
          </>
        )}
        <dt class="soft">Also below</dt>
        <dd class="row">
          {!!guarantees?.length && <a href="#guarantees">Guarantees</a>}
          <a href="#resources">Resources</a>
          <a href="#output">Logs</a>
        </dd>
      </dl>
    </nav>
  )
}
