/** verwalter's API: one function per route, typed by the generated `types.ts`. Times are milliseconds since 1970. */
import { bounds, type TimeRange } from "./time-range.ts"
import { post, read, request, withParams, type Params, type Resource } from "./http.ts"
import type { ActionResult, Caller, Decisions, Responses } from "./types.ts"

type Route = keyof Responses

/** Fills the route's `{name}`; the other parameters become the query string. */
function urlOf(route: Route, params: Params): string {
  const name = /\{(\w+)\}/.exec(route)?.[1] ?? ""
  const { [name]: value, ...query } = params
  return withParams(route.replace(`{${name}}`, encodeURIComponent(value ?? "")), query)
}

const poll = <R extends Route>(label: string, route: R, params: Params = {}, every?: number) =>
  read<Responses[R]>(label, urlOf(route, params), every)

const get = async <R extends Route>(route: R, params: Params, signal?: AbortSignal): Promise<Responses[R]> =>
  (await request(urlOf(route, params), { signal })).json()

export const problems = () => poll("problems", "/v1/problems")
export const status = () => poll("the status", "/v1/status")
export const nodes = () => poll("nodes", "/v1/nodes")
export const briefNodes = () => poll("nodes", "/v1/nodes", { brief: 1 }, 5000)
export const roles = () => poll("roles", "/v1/roles")
export const projects = () => poll("projects", "/v1/projects")
export const project = (project: string) => poll("the project", "/v1/projects/{project}", { project })
export const volumeSizes = (role: string, node: string) =>
  poll("volume sizes", "/v1/volume-sizes/{role}", { role, node }, 3000)
export const instances = () => poll("instances", "/v1/instances")
export const explain = (role: string) => poll("the placement", "/v1/explain/{role}", { role }, 5000)
export const round = (id: string) => poll("the decision", "/v1/history/{id}", { id }, 60_000)
export const replay = (id: string) => get("/v1/history/{id}/replay", { id })
export const output = (params: Params, signal?: AbortSignal) => get("/v1/logs/output/{role}", params, signal)
export const accessLog = (params: Params, signal?: AbortSignal) => get("/v1/logs/access/{role}", params, signal)
export const deployments = (role: string, node: string) =>
  poll("deployments", "/v1/logs/deployments", { role, node }, 5000)
export const deploymentLog = async (id: string, node: string) =>
  (await request(urlOf("/v1/logs/deployment/{id}", { id, node }))).text()

export const decisions = (filter: Params, range: TimeRange): Resource<Decisions> => ({
  key: `decisions ${JSON.stringify([filter, range])}`,
  label: "decisions",
  every: 5000,
  async load(before, stop) {
    const found = await get("/v1/decisions", { ...filter, ...bounds(range) }, stop)
    return JSON.stringify(found) === JSON.stringify(before) ? before! : found // saves redrawing the graphs
  },
})

export type NodeAction = "drain_node" | "maintenance_node" | "active_node"
export type Action =
  | { role: string; action: "start_update" | "rollback"; version: string; exact?: true }
  | { role: string; action: "pause" | "resume" | "revert" | "proceed" }
  | { role: string; action: "restart"; daemon?: string }
  | { role: string; action: "scale"; daemon: string; count: number | "auto" }
  | { role: "_cluster"; action: NodeAction; node: string }

/** Resolves once a scheduling round has handled the action. A change of version with other hazards is refused. */
export function act(action: Action, acceptedHazards: string[] = []) {
  const changesVersion = "version" in action || action.action === "revert"
  return post<ActionResult>("/v1/action", changesVersion ? { ...action, accepted_hazards: acceptedHazards } : action)
}

export const login = (token: string) => post<Caller>("/v1/login", { token, per_port: true })
export const whoami = () => poll("your permissions", "/v1/whoami", {}, 10_000)
export const logout = () => post("/v1/logout", {})
