/** The API of the demo's playground; see `docs/internals/demo.md`. */
import { post, read, request, type Resource } from "./http.ts"

export type Playground = {
  now: number
  site: string
  book: boolean
  nodes: { name: string; state: "running" | "starting" | "off"; side: number }[]
  load: { wanted: number; done: number; failed: number; latency: number | null; failed_total: number }
  actions: {
    name: string
    title: string
    text: string
    group: string
    possible: boolean
    why_not: string | null
    running: boolean
  }[]
}
export type PlaygroundEvent = {
  number: number
  at: number
  action: string | null
  text: string
  after: number | null
  state: "running" | "done" | "failed"
}

export const playground = () => read<Playground>("the playground", "/playground/state", 500)

const EVENTS_KEPT = 500

/** All events since the page was opened, and the last ones before. */
export const events = (): Resource<PlaygroundEvent[]> => ({
  key: "playground events",
  label: "events",
  every: 500,
  async load(before = [], stop) {
    const after = before.at(-1)?.number ?? 0
    const { events: more } = (await (await request(`/playground/events?after=${after}`, { signal: stop })).json()) as {
      events: PlaygroundEvent[]
    }
    return more.length === 0 ? before : [...before, ...more].slice(-EVENTS_KEPT)
  },
})

export const press = (name: string) => post<{ event: number }>(`/playground/actions/${encodeURIComponent(name)}`, {})

/** Whether this is the demo. */
export async function isDemo(): Promise<boolean> {
  try {
    const response = await fetch("/playground/state", { cache: "no-store" })
    return response.ok && response.headers.get("Content-Type")?.includes("json") === true
  } catch {
    return false
  }
}
