/**
 * Decides which of a graph's markers get a line and a label. Positions and widths are shares of the graph's width.
 *
 * Markers are placed in order of importance: failed releases first, then the newest. One that is too close to a placed
 * line joins it, and a label that would overlap a placed one is left out.
 */
const KINDS = ["failed", "deployment", "decision"] as const
const LINE_DISTANCE_MIN = 1 / 30
const CHARACTER_WIDTH = 0.025 // on the narrowest graph

export type Marker = { at: number; text: string; href: string; kind: (typeof KINDS)[number]; label?: string }

type Label = { text: string; side: "left" | "right"; from: number; to: number }

/** `markers` includes the `lead`, which gives the line its position, link and label. */
type Line = { lead: Marker; markers: Marker[]; position: number; label?: Label }

export function layOut(markers: Marker[], positionOf: (at: number) => number): Line[] {
  const lines: Line[] = []
  for (const marker of markers.toSorted((a, b) => KINDS.indexOf(a.kind) - KINDS.indexOf(b.kind) || b.at - a.at)) {
    const position = positionOf(marker.at)
    const near = lines.find((line) => Math.abs(line.position - position) < LINE_DISTANCE_MIN)
    if (near) near.markers.push(marker)
    else lines.push({ lead: marker, markers: [marker], position })
  }
  for (const line of lines) {
    const wanted = labelOf(line)
    if (wanted && !lines.some(({ label }) => label && label.from < wanted.to && wanted.from < label.to))
      line.label = wanted
  }
  return lines.sort((a, b) => a.position - b.position)
}

function labelOf({ lead, markers, position }: Line): Label | undefined {
  if (lead.label === undefined) return undefined
  // A lone name beside a spike would blame that release, although others were deployed at nearly the same time.
  const text = markers.length > 1 ? `${lead.label} and ${markers.length - 1} more` : lead.label
  const width = (text.length + 1) * CHARACTER_WIDTH
  return position >= Math.min(width, 0.5)
    ? { text, side: "left", from: position - width, to: position }
    : { text, side: "right", from: position, to: position + width }
}
