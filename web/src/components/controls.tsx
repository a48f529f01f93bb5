/** Filter controls whose state is in the URL, so that every view can be shared as a link. */
import { clusterNow } from "../api/clock.ts"
import { useEffect, useState } from "preact/hooks"
import { setParams } from "../lib/router.ts"
import { rangeParams, SPANS, type Span, type TimeRange } from "../api/time-range.ts"

type SelectProps = { label: string; all?: string; value: string; options: string[]; choose: (value: string) => void }

/** A value that is not among the options is added: a link never silently shows something else. */
export function Select({ label, all, value, options, choose }: SelectProps) {
  return (
    <select aria-label={label} value={value} onChange={(event) => choose(event.currentTarget.value)}>
      {all !== undefined && <option value="">{all}</option>}
      {[...new Set([...options, value])].filter(Boolean).map((one) => (
        <option key={one} value={one}>
          {one}
        </option>
      ))}
    </select>
  )
}

const DEBOUNCE_MS = 300

/** Sets the parameter `text` once typing pauses. */
export function SearchField({ label, value }: { label: string; value: string }) {
  const [draft, setDraft] = useState<string | null>(null)
  useEffect(() => {
    if (draft === null) return
    const timer = setTimeout(
      () => (setParams({ text: draft }), setDraft((now) => (now === draft ? null : now))),
      DEBOUNCE_MS,
    )
    return () => clearTimeout(timer)
  }, [draft])
  return (
    <input
      type="search"
      placeholder={label}
      aria-label={label}
      value={draft ?? value}
      onInput={(event) => setDraft(event.currentTarget.value)}
    />
  )
}

const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone

/** `unlimited` is for logs and history, which reach further back than metrics do. */
export function TimeRangePicker({ range, unlimited }: { range: TimeRange; unlimited?: boolean }) {
  const spans: (Span | null)[] = unlimited
    ? ["15 min", "1 h", "24 h", null]
    : ["5 min", "15 min", "1 h", "6 h", "24 h", "7 d", "14 d"]
  const isFixed = Boolean(range.from || range.to)
  const freeze = () => {
    const to = Math.ceil(clusterNow() / 1000) * 1000
    if (!isFixed) setParams(rangeParams({ from: to - (range.span ?? SPANS["1 h"]), to }), "push")
  }
  return (
    <div class="row" role="group" aria-label="Time range">
      <span class="choice">
        {spans.map((span) => (
          <button
            key={span}
            aria-pressed={!isFixed && range.span === (span ? SPANS[span] : undefined)}
            onClick={() => setParams({ span, from: null, to: null })}
          >
            {span ?? "All"}
          </button>
        ))}
        <button aria-pressed={isFixed} onClick={freeze} title="Absolute times, which a link keeps">
          Custom
        </button>
      </span>
      {isFixed && (
        <>
          <TimeField
            key={range.from}
            label="From"
            at={range.from}
            set={(from) => setParams(rangeParams({ ...range, from }))}
          />
          <TimeField
            key={`to ${range.to}`}
            label="To"
            at={range.to}
            set={(to) => setParams(rangeParams({ ...range, to }))}
          />
          <small class="soft">{ZONE}</small>
        </>
      )}
    </div>
  )
}

/** Applies on Enter or blur, because half-typed dates are valid ones too. */
function TimeField({ label, at, set }: { label: string; at?: number; set: (at: number | undefined) => void }) {
  const local = at ? new Date(at - new Date(at).getTimezoneOffset() * 60_000).toISOString().slice(0, 19) : ""
  const apply = ({ value }: HTMLInputElement) =>
    Date.parse(value) !== Date.parse(local) && set(Date.parse(value) || undefined)
  return (
    <input
      type="datetime-local"
      step={1}
      aria-label={label}
      defaultValue={local}
      onBlur={(event) => apply(event.currentTarget)}
      onKeyDown={(event) => event.key === "Enter" && apply(event.currentTarget)}
    />
  )
}
