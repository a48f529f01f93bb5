/** The facts of one release: its commit, changes, result, rehearsal, and the verdict of the watch. */
import type { Evidence, ReleaseInfo, Verdict } from "../api/types.ts"
import { listed, plural, time } from "../lib/format.ts"
import { Prose } from "./prose.tsx"

const CHANGES_MAX = 6
const TONES: Partial<Record<ReleaseInfo["result"], string>> = {
  failed: "critical",
  refused: "critical",
  replaced: "soft",
  inactive: "soft",
}

export function ReleaseSummary({ release }: { release: ReleaseInfo }) {
  const { origin } = release
  return (
    <div>
      <ReleaseName release={release} />
      {origin && (
        <div class="small soft">
          deployed {time(origin.deployed_at)} by {origin.deployer}
        </div>
      )}
      <Changes release={release} />
      <div class="small">
        <Result release={release} />
      </div>
    </div>
  )
}

export function Changes({ release: { changes, follows } }: { release: ReleaseInfo }) {
  if (!changes?.length) return null
  const texts = changes.map(({ kind, service, detail }) => `${kind} ${service}${detail ? ` (${detail})` : ""}`)
  return (
    <div class="small soft breaks" title={`${follows ? `Since ${follows}: ` : ""}${texts.join(", ")}`}>
      {listed(texts, CHANGES_MAX)}
    </div>
  )
}

export function Rehearsal({ release: { origin } }: { release: ReleaseInfo }) {
  const lines = origin?.rehearsal ?? []
  if (lines.length === 0) return null
  const warnings = lines.filter((line) => line.is_warning).length
  return (
    <details class="small breaks">
      <summary class={warnings ? "warning" : "soft"}>
        rehearsed on a copy of the data{warnings ? `, with ${plural(warnings, "warning")}` : ""}
      </summary>
      {lines.map(({ text, is_warning }) => (
        <p key={text} class={is_warning ? "warning" : undefined}>
          <Prose text={text} />
        </p>
      ))}
    </details>
  )
}

export function WatchVerdict({ verdict, result }: { verdict: Verdict; result: ReleaseInfo["result"] }) {
  const { outcome = "watching", compared_with: older, until, reason, kept_because: kept, evidence = [] } = verdict
  const summary = {
    watching: `being compared with ${older}${until ? ` until ${time(until)}` : ""}`,
    passed: `no worse than ${older}`,
    worse: `worse than ${older}${kept ? `; not rolled back automatically, because ${kept}` : ""}`,
    "rolled back":
      result === "rolled back" && !verdict.fallback
        ? `by hand, while being compared with ${older}`
        : `worse than ${older}, rolled back`,
    inconclusive: `too little data to compare with ${older}`,
    superseded: `comparison with ${older} ended by the next release`,
  }[outcome]
  return (
    <details class="small breaks">
      <summary class={outcome === "worse" || outcome === "rolled back" ? "critical" : "soft"}>
        <Prose text={summary} />
      </summary>
      {evidence.length > 0 && (
        <p>
          Counted from {time(verdict.since)} to {until && outcome !== "watching" ? time(until) : "now"}:
        </p>
      )}
      {reason && outcome !== "rolled back" && (
        <p>
          <Prose text={reason} />
        </p>
      )}
      {evidence.map((counts) => (
        <p key={counts.service}>{describeEvidence(counts)}</p>
      ))}
      {evidence.length === 0 && <p>Nothing was counted.</p>}
    </details>
  )
}

function describeEvidence({
  service,
  old,
  new: { requests = 0, errors = 0, crashes = 0, oom_kills },
}: Evidence): string {
  const failed = `${errors} of ${requests} requests failed (before: ${old.errors ?? 0} of ${old.requests ?? 0}), `
  const killed = oom_kills ? `, ${oom_kills} out of memory` : ""
  const crashed = `${plural(crashes, "crash", "crashes")}${killed} (before: ${old.crashes ?? 0})`
  return `${service}: ${requests || old.requests ? failed : ""}${crashed}`
}

/** People know a release by its commit message, and commands by its version. */
export function ReleaseName({ release: { version, origin } }: { release: ReleaseInfo }) {
  const { commit, subject, branch, dirty } = origin ?? {}
  return (
    <>
      {subject && <strong>{subject}</strong>} <span class="mono nowrap">{version}</span>{" "}
      {commit && (
        <span class="mono soft" title={branch ? `${commit} on ${branch}` : commit}>
          {commit.slice(0, 8)}
        </span>
      )}
      {dirty && <span class="small warning"> with uncommitted changes</span>}
    </>
  )
}

export function Result({ release: { result, reason, kept } }: { release: ReleaseInfo }) {
  return (
    <span class={TONES[result]}>
      {result === "current" ? <strong>{result}</strong> : result}
      {result === "replaced" && !kept && ", no longer kept"}
      {reason && (
        <span class="reason small breaks">
          <Prose text={reason} />
        </span>
      )}
    </span>
  )
}
