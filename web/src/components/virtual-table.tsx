/** A virtualised table: only the visible rows are in the DOM. */
import type { ComponentChildren } from "preact"
import { useEffect, useRef, useState } from "preact/hooks"

const OVERSCAN = 10 // rows above and below the visible ones
const ROWS_MIN = 20 // rows at least, for screen readers

type Props<T> = {
  rows: T[]
  height: number
  head: ComponentChildren
  label: string
  children: (row: T, index: number) => ComponentChildren
}

export function VirtualTable<T>({ rows, height, head, label, children }: Props<T>) {
  const body = useRef<HTMLTableSectionElement>(null)
  const [[from, to], setPart] = useState([0, 40])
  useEffect(() => {
    let waiting = 0
    const look = () => {
      waiting = 0
      if (body.current === null) return
      const top = -body.current.getBoundingClientRect().top
      const first = Math.max(0, Math.floor(top / height) - OVERSCAN)
      const last = Math.max(first + ROWS_MIN, Math.ceil((top + innerHeight) / height) + OVERSCAN)
      setPart((part) => (part[0] === first && part[1] === last ? part : [first, last]))
    }
    const later = () => (waiting ||= requestAnimationFrame(look))
    look()
    addEventListener("scroll", later, { passive: true })
    addEventListener("resize", later)
    return () => (
      removeEventListener("scroll", later),
      removeEventListener("resize", later),
      cancelAnimationFrame(waiting)
    )
  }, [height, rows.length])
  const last = Math.min(to, rows.length)
  const first = Math.min(from, last)
  return (
    <div class="wide">
      <table class="long" aria-label={label} aria-rowcount={rows.length + 1} style={`--row:${height}px`}>
        <thead>{head}</thead>
        <tbody ref={body}>
          <Space rows={first} height={height} />
          {rows.slice(first, last).map((row, index) => children(row, first + index))}
          <Space rows={rows.length - last} height={height} />
        </tbody>
      </table>
    </div>
  )
}

const Space = ({ rows, height }: { rows: number; height: number }) =>
  rows === 0 ? null : (
    <tr aria-hidden="true">
      <td style={`height:${rows * height}px;padding:0;border:0`} />
    </tr>
  )
