/** Vertical lines on a graph, for releases and scheduling decisions. Each is a link. */
import type { Decision, ReleaseInfo } from "../api/types.ts"
import { time } from "../lib/format.ts"
import { runsOf } from "../lib/incidents.ts"
import { link, linkHere } from "../lib/router.ts"
import type { Grid } from "../api/series.ts"
import { minuteParams } from "../api/time-range.ts"

const SLOTS = 30 // markers that are closer together share a line
const LABEL_SHARE_PER_CHARACTER = 0.03 // of the narrowest graph's width
const KINDS = ["failed", "deployment", "decision"] as const // the most important first

export type Marker = { at: number; text: string; href: string; kind: (typeof KINDS)[number]; label?: string }

export const decisionMarkers = (decisions: Decision[] = []): Marker[] =>
  decisions.map(({ id, at, changes, error }) => ({
    at,
    text: error ?? (changes.join("; ") || "placement changed"),
    href: link("history", { round: id }),
    kind: changes.some((text) => /: (update|first version|version|roll|switched|back on)/.test(text))
      ? "deployment"
      : "decision",
  }))

export function releaseMarkers(releases: ReleaseInfo[]): Marker[] {
  const marker = (at: number, { version, origin, result, verdict }: ReleaseInfo, verb: string): Marker => ({
    at,
    text: `${verb} ${version}${origin?.subject ? `: ${origin.subject}` : ""}`,
    href: linkHere(minuteParams(at)),
    kind: result === "failed" || result === "rolled back" || verdict?.outcome === "worse" ? "failed" : "deployment",
    label: version,
  })
  const withoutPeriods = releases.filter((release) => release.origin && !release.periods?.length)
  return [
    ...withoutPeriods.map((release) => marker(release.origin!.deployed_at, release, "deployed")),
    ...runsOf(releases).map(({ since, release }) =>
      marker(since, release, since === release.periods![0]!.since ? "deployed" : "back to"),
    ),
  ]
}

type Props = { markers: Marker[]; grid: Grid; selected?: number; inset: string }

export function Markers({ markers, grid, selected, inset }: Props) {
  const position = (at: number) => (at / 1000 - grid.start) / ((grid.count - 1) * grid.step)
  const isVisible = (at: number) => position(at) >= 0 && position(at) <= 1
  const visible = markers.filter(({ at }) => isVisible(at)).sort((a, b) => a.at - b.at)
  const slots = Map.groupBy(visible, ({ at }) => Math.floor(at / 1000 / ((grid.count * grid.step) / SLOTS)))
  const lines = [...slots.values()].map((group) => ({
    ...group.toSorted((a, b) => KINDS.indexOf(a.kind) - KINDS.indexOf(b.kind))[0]!,
    text: group.map(({ at, text }) => `${time(at)} ${text}`).join("\n"),
  }))
  // A lone name beside a spike would blame that release, although others were deployed at nearly the same time.
  const withNeighbours = (name: string, at: number) => {
    const others = visible.filter((other) => Math.abs(position(other.at) - position(at)) < 1 / SLOTS).length - 1
    return others > 0 ? `${name} +${others}` : name
  }
  return (
    <div class={`markers ${lines.length > SLOTS / 3 ? "dense" : ""}`} style={inset}>
      {selected !== undefined && isVisible(selected) && <i style={`left:${100 * position(selected)}%`} />}
      {lines.map(({ at, text, href, kind, label: name }, index) => {
        const label = name && withNeighbours(name, at)
        const room = position(at) - (index === 0 ? 0 : position(lines[index - 1]!.at))
        return (
          <a key={at} class={kind} style={`left:${100 * position(at)}%`} href={href} title={text} aria-label={text}>
            {label && room > (label.length + 1) * LABEL_SHARE_PER_CHARACTER && <span>{label}</span>}
          </a>
        )
      })}
    </div>
  )
}
