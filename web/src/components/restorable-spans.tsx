/** The moments that a project's continuous backups can restore, with their gaps and the releases among them. */
import { clusterNow } from "../api/clock.ts"
import type { Project, VolumeInfo } from "../api/types.ts"
import { duration, time } from "../lib/format.ts"

const RELEASES_NAMED = 10

type Stretch = { kind: "wal" | "increments" | "gap"; since: number; until?: number | null }
type Place = (since: number, until?: number | null) => string

/** A volume's spans and the gaps between them. A last gap has no end if nothing is being backed up. */
function stretchesOf({ spans = [] }: VolumeInfo): Stretch[] {
  const stretches: Stretch[] = []
  let covered = spans[0]?.since ?? Infinity
  for (const { since, until, is_wal } of spans) {
    if (since > covered) stretches.push({ kind: "gap", since: covered, until: since })
    stretches.push({ kind: is_wal ? "wal" : "increments", since, until })
    covered = Math.max(covered, until ?? Infinity)
  }
  return covered === Infinity ? stretches : [...stretches, { kind: "gap", since: covered }]
}

function describe({ kind, since, until }: Stretch, isLost: boolean): string {
  if (kind === "gap") return until ? `gap of ${duration(until - since)}` : "gap since then"
  if (until && time(until) === time(since)) return `only the moment ${time(since)}`
  const end = until ? `to ${time(until)}` : isLost ? "until its node was lost" : "to now"
  return `${kind === "wal" ? "any moment" : "every few minutes"} from ${time(since)} ${end}`
}

export function RestorableSpans({ name, project }: { name: string; project: Project }) {
  const beginnings = project.volumes.flatMap(({ spans = [] }) => spans.map((span) => span.since))
  if (beginnings.length === 0) return null
  const first = Math.min(...beginnings)
  const now = Math.max(clusterNow(), ...beginnings) + 1
  const share = (ms: number) => (100 * Math.min(ms, now - first)) / (now - first)
  const place: Place = (since, until) => `left:${share(since - first)}%;width:${share((until ?? now) - since)}%`
  const releases = project.releases
    .flatMap(({ version, periods = [] }) => periods.slice(0, 1).map(({ since }) => ({ version, since })))
    .filter(({ since }) => since > first)
    .toSorted((a, b) => a.since - b.since)
    .slice(-RELEASES_NAMED)
  return (
    <section aria-labelledby="spans">
      <h2 id="spans">Restorable moments</h2>
      <dl class="spans">
        {project.volumes.map((volume) => (
          <VolumeSpans key={volume.name} volume={volume} place={place} />
        ))}
        {releases.length > 0 && (
          <div>
            <dt class="soft">Releases</dt>
            <dd class="track" aria-hidden="true">
              {releases.map(({ version, since }) => (
                <i key={version} class="release" style={place(since, since)} title={version} />
              ))}
            </dd>
            <dd class="small soft breaks">
              {releases.map(({ version, since }) => `${version} at ${time(since)}`).join("; ")}
            </dd>
          </div>
        )}
      </dl>
      <p class="small soft">
        To go back, run <code>manor backup restore {name}</code> with <code class="nowrap">--at TIME</code> or{" "}
        <code class="nowrap">--before RELEASE</code>.
      </p>
    </section>
  )
}

function VolumeSpans({ volume, place }: { volume: VolumeInfo; place: Place }) {
  const stretches = stretchesOf(volume)
  const isLost = volume.lost ?? false
  return (
    <div>
      <dt class="breaks">
        <strong>{volume.name.slice(volume.name.indexOf("/") + 1)}</strong>
      </dt>
      {stretches.length === 0 ? (
        <dd class="small soft">no continuous backup</dd>
      ) : (
        <>
          <dd class="track" aria-hidden="true">
            {stretches.map(({ kind, since, until }, index) => (
              <i
                key={index}
                class={isLost && !until && kind !== "gap" ? `${kind} cut-off` : kind}
                style={place(since, until)}
              />
            ))}
          </dd>
          <dd class="small soft">
            {stretches.map((stretch, index) => (
              <span key={index}>
                {index > 0 && "; "}
                <span class={stretch.kind === "gap" ? "critical" : undefined}>{describe(stretch, isLost)}</span>
              </span>
            ))}
          </dd>
        </>
      )}
    </div>
  )
}
