/** The simulated project's past: daily waves of traffic, and a release that failed for 20 seconds last night. */
import type { Labels } from "../src/api/cantal.ts"
import type { OutputPage, ReleaseInfo } from "../src/api/types.ts"
import { wave } from "./metrics.ts"
import { idOf, PROJECT } from "./world.ts"

const FROM = Math.floor(Date.now() / 60_000) * 60_000 - 9 * 3_600_000 + 10_000

/** A period in which `web` fails requests. The rates are per second. */
export type Outage = { from: number; to: number; version: string; errorRate: number; requestRate: number }

export const INCIDENT: Outage = { from: FROM, to: FROM + 20_000, version: "v2.1", errorRate: 10, requestRate: 20 }

export const FAILED_RELEASE: ReleaseInfo = {
  version: "v2.1",
  result: "failed",
  reason:
    "web failed 50 % of its requests; the schema and known migration tables of db are unchanged; rows, files and queues were not compared",
  origin: { deployer: "bob@example.com", deployed_at: FROM, commit: idOf("v2.1"), subject: "Cache the cart" },
  periods: [{ since: FROM, until: INCIDENT.to }],
  follows: "v2",
  changes: [{ service: "web", kind: "updated" }],
  verdict: {
    version: "v2.1",
    compared_with: "v2",
    outcome: "rolled back",
    since: FROM,
    evidence: [{ service: "web", old: { requests: 6000 }, new: { requests: 400, errors: 200 } }],
  },
}

/** The series of a query about the project's traffic, as functions of time in seconds. */
export function projectSeries(
  query: string,
  outage = INCIDENT,
): { metric: Labels; at: (time: number) => number }[] | undefined {
  if (!query.includes(`"${PROJECT}"`)) return undefined
  if (query.includes("http_request")) return []
  const load = (at: number) => 18 + 10 * Math.sin((at / 86_400) * 2 * Math.PI) + 4 * wave("load", at / 10)
  if (!query.includes("manor_ingress")) {
    const scale = query.includes("memory") ? 4e6 : query.includes("cpu") ? 0.01 : 0
    return ["db", "web"].map((service, index) => ({ metric: { service }, at: (at) => scale * (load(at) + 20 * index) }))
  }
  const window = Number(/\[(\d+)s\]/.exec(query)![1])
  const failingSeconds = (at: number) =>
    Math.max(0, Math.min(at, outage.to / 1000) - Math.max(at - window, outage.from / 1000))
  const isErrors = query.includes("code=~")
  const rate = isErrors ? outage.errorRate : outage.requestRate
  if (query.includes("version"))
    return [{ metric: { daemon: "web", version: outage.version }, at: (at) => rate * failingSeconds(at) }]
  const metric = { daemon: "web at the ingress" }
  if (isErrors) return [{ metric, at: (at) => rate * failingSeconds(at) }]
  if (query.includes("quantile")) return [{ metric, at: (at) => 0.02 + load(at) / 1000 }]
  return [{ metric, at: (at) => load(at) * (query.includes("increase") ? window : 1) }]
}

/** The lines of the incident, all on the first node. */
export function pastLog(kind: "access" | "output", params: URLSearchParams): OutputPage {
  const all = Array.from({ length: 20 }, (_, second) => {
    const at = FROM + 1000 * second
    if (kind === "output") return { at, instance: `${PROJECT}/web-b.0`, text: "KeyError: 'cart'" }
    const request = `"GET https://shop.example.com/cart" ${second % 2 ? 500 : 200} 512 0.012 "curl/8.5.0"`
    return {
      at,
      instance: `${PROJECT}/web`,
      text: `${new Date(at).toISOString().slice(0, 19)}+00:00 203.0.113.9 ${request}`,
    }
  })
  const lines = all
    .filter(({ at }) => at >= Number(params.get("since")) && at <= Number(params.get("until") ?? Infinity))
    .filter(({ text }) => text.includes(params.get("grep") ?? ""))
  return { lines: params.get("node") === "node1" && !params.has("after") ? lines : [], next: "0-0", filtered: true }
}
