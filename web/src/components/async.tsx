/** Renders polled data with its loading and error states. */
import type { ComponentChildren } from "preact"
import type { Live } from "../api/polling.ts"
import { time } from "../lib/format.ts"

/** After an error the last good data stays, below the message. */
export function Async<T>({ of, children }: { of: Live<T>; children: (data: T) => ComponentChildren }) {
  return (
    <>
      <LoadError of={of} />
      {of.data !== undefined ? children(of.data) : of.error === undefined && <Loading />}
    </>
  )
}

export function LoadError({ of: { error, at } }: { of: Live<unknown> }) {
  if (error === undefined) return null
  return (
    <p class="warning" role="alert">
      {at === undefined ? "Not available" : `Not updated since ${time(at)}`}: {error.message}.
    </p>
  )
}

export const Loading = () => (
  <p class="quiet" role="status">
    Loading …
  </p>
)
