/** The cluster's time. Logs and metrics are dated by it, and the browser's clock may be wrong. */

/** A `Date` header has whole seconds, so a smaller difference says nothing. */
const NOISE_MS = 2000

let offset = 0

export const clusterNow = (): number => Date.now() + offset

/** Corrects the time if it does not fit the `Date` of a response to a request that was sent at `sentAt`. */
export function noteDate(header: string | null, sentAt: number): void {
  const date = Date.parse(header ?? "")
  if (date < sentAt + offset - NOISE_MS || date > clusterNow() + NOISE_MS) offset = date + 1000 - Date.now()
}
