/** Vertical lines on a graph, for releases and scheduling decisions. Each is a link. */
import type { Decision, ReleaseInfo } from "../api/types.ts"
import { time } from "../lib/format.ts"
import { runsOf } from "../lib/incidents.ts"
import { layOut, type Marker } from "../lib/marker-layout.ts"
import { link, linkHere } from "../lib/router.ts"
import type { Grid } from "../api/series.ts"
import { minuteParams } from "../api/time-range.ts"

const DENSE_FROM_LINES = 11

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
  const visible = markers.filter(({ at }) => isVisible(at))
  const lines = layOut(visible, position)
  return (
    <div class={`markers ${lines.length >= DENSE_FROM_LINES ? "dense" : ""}`} style={inset}>
      {selected !== undefined && isVisible(selected) && <i style={`left:${100 * position(selected)}%`} />}
      {lines.map(({ lead: { at, kind, href }, markers, position, label }) => {
        const text = label ? `${label.text}:\n${describe(markers)}` : describe(markers)
        return (
          <a key={at} class={kind} style={`left:${100 * position}%`} href={href} title={text} aria-label={text}>
            {label && <span data-side={label.side}>{label.text}</span>}
          </a>
        )
      })}
    </div>
  )
}

const describe = (markers: Marker[]): string =>
  markers
    .toSorted((a, b) => a.at - b.at)
    .map(({ at, text }) => `${time(at)} ${text}`)
    .join("\n")
