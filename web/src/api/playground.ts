/** The API of the demo's playground. Times are in milliseconds. */
import { post, read, request, type Resource } from "./http.ts"

export type Playground = {
  now: number
  site: string
  book: boolean
  /** `side` is that of a network partition. */
  nodes: { name: string; state: "running" | "starting" | "off"; side: number }[]
  /** Requests per second, and their median latency. */
  load: { wanted: number; done: number; failed: number; latency: number | null; failed_total: number }
  /** The buttons in order. The UI knows none by name. */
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
  /** Null if no button caused it. */
  action: string | null
  text: string
  /** The time since the button was pressed. */
  after: number | null
  /** Only the last event of an action is not `running`. */
  state: "running" | "done" | "failed"
}

export const playground = () => read<Playground>("the playground", "/playground/state", 500)

const EVENTS_KEPT = 500

/** All events since the page was opened, and the last ones before. A response has up to 200, oldest first. */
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

/** Gets 202 with the action's first event, 404 if it is unknown, or 409 with an `error` if it is not possible now. */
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
