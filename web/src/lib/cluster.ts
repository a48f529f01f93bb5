/** Presentation of the server's problems, roles and instances. Nothing here decides what is a problem. */
import type { InstanceInfo, Kind, Problem, ProblemKey, ProjectSummary, RoleInfo, ServiceStatus } from "../api/types.ts"
import { listed, plural } from "./format.ts"

export const naturally = new Intl.Collator("en", { numeric: true }).compare

export const isKind = (problem: Problem, ...kinds: Kind[]): boolean => (kinds as string[]).includes(problem.kind)

export const keyOf = ({ kind, role, subject }: ProblemKey): string => JSON.stringify([kind, role, subject])

/** One entry for each incident, as the server has linked them. */
export function groupProblems(problems: Problem[]): { lead: Problem; parts: Problem[] }[] {
  const keys = new Set(problems.map(keyOf))
  const byLead = Map.groupBy(problems, ({ part_of }) => (part_of && keys.has(keyOf(part_of)) ? keyOf(part_of) : null))
  return (byLead.get(null) ?? []).map((lead) => ({ lead, parts: byLead.get(keyOf(lead)) ?? [] }))
}

export function headlineOf(problems: Problem[], stoppedIn: string[] = []): string {
  if (problems.length === 0 && stoppedIn.length > 0) return `Services are stopped in ${listed(stoppedIn)}.`
  if (problems.length === 0) return "The cluster is healthy."
  if (problems.every((one) => isKind(one, "data_missing"))) return "Health is partly unknown."
  const groups = groupProblems(problems)
  const critical = groups.filter(({ lead }) => lead.severity === "critical").length
  const warnings = groups.length - critical
  const parts = [critical && plural(critical, "critical problem"), warnings && plural(warnings, "warning")]
  return `${parts.filter(Boolean).join(", ")}.`
}

const LABELS: Record<string, string> = {
  node_dead: "down",
  node_silent: "not responding",
  node_unmanaged: "no verwalter",
  node_forgotten: "removed",
  node_drained: "left drained",
  release_worse: "bad release",
  cpu_high: "CPU high",
} satisfies Partial<Record<Kind, string>>

export const labelOf = (problem: Problem): string => LABELS[problem.kind] ?? problem.kind.replaceAll("_", " ")
/** On a node, a service's problem names the service, so that it does not read as the state of the node. */
export function nodeLabelOf(problem: Problem): string {
  const owner = problem.role && (problem.subject ?? problem.role)
  return owner ? `${owner}: ${labelOf(problem)}` : labelOf(problem)
}
export const toneOf = (problem: Problem | undefined): string => problem?.severity ?? ""

/** The worst problem of each key, given the server's order. */
export function worstBy(problems: Problem[], keysOf: (problem: Problem) => string[]): Map<string, Problem> {
  return new Map(problems.toReversed().flatMap((one) => keysOf(one).map((key) => [key, one])))
}

/** For sorting failures first. */
export const rankOf = (problem: Problem | undefined): number => (!problem ? 2 : problem.severity === "critical" ? 0 : 1)

export const isFailing = (problems: Problem[], role: string): boolean =>
  problems.some((problem) => problem.role === role && problem.severity === "critical")

/** What real traffic shows against a service, however ready its instances are. The worst comes first. */
const trafficProblemOf = (problems: Problem[], role: string, service: string): Problem | undefined =>
  problems.find(
    (problem) =>
      problem.role === role && problem.subject === service && isKind(problem, "release_worse", "requests_failing"),
  )

export type Instance = InstanceInfo & { problem?: Problem; isServiceFailing?: boolean; isRoleFailing?: boolean }

/** Attaches each instance's problem, and sorts those with one first. */
export function withProblems(instances: InstanceInfo[], problems: Problem[]): Instance[] {
  const worst = worstBy(problems, (one) =>
    Object.entries(one.instances).flatMap(([node, names]) => names.map((name) => `${node} ${name}`)),
  )
  return instances
    .map((instance) => ({
      ...instance,
      problem: worst.get(`${instance.node} ${instance.name}`),
      isServiceFailing: trafficProblemOf(problems, instance.role, instance.daemon)?.severity === "critical",
      isRoleFailing: isFailing(problems, instance.role),
    }))
    .sort((a, b) => rankOf(a.problem) - rankOf(b.problem))
}

/** A removed role stays in the schedule. `manor status` hides it by the same rule. */
export const isRemoved = (role: RoleInfo): boolean =>
  role.version === null && role.declared_by === "release" && role.wanted === 0

/** The version to suggest for deployment: the newest, unless it is running or has been rolled back. */
export function suggestedVersion({ versions: [newest], version, failed_versions }: RoleInfo): string | undefined {
  return newest === undefined || newest === version || Object.hasOwn(failed_versions, newest) ? undefined : newest
}

/** The version whose instances are marked as new. A restart has none. */
export const newerVersion = ({ update }: RoleInfo): string | undefined =>
  update?.from === update?.to ? undefined : update?.to

/** How far a project's update is, among the services that it replaces. */
export function replacementOf(replacing: ProjectSummary["replacing"], instances: InstanceInfo[]) {
  const concerned = instances.filter((one) => Object.hasOwn(replacing, one.daemon))
  const isNew = ({ daemon, process }: InstanceInfo) => `${process}-`.startsWith(`${replacing[daemon]}-`)
  const ready = concerned.filter((one) => isNew(one) && one.state === "ready").length
  const old = concerned.filter((one) => !isNew(one)).length
  const percent = Math.round((100 * ready) / (concerned.length || 1))
  return { services: Object.keys(replacing), ready, old, percent }
}

/** A PromQL matcher for each line of a role's graphs: per daemon, and during an update per version. */
export function graphGroups(role: RoleInfo, instances: InstanceInfo[]): { name: string; matcher: string }[] {
  const severalDaemons = new Set(instances.map((one) => one.daemon)).size > 1
  const groups = Map.groupBy(instances, ({ daemon, version }) =>
    role.update === null ? daemon : severalDaemons ? `${daemon} ${version}` : version,
  )
  // A lithos process is DAEMON-SLOT or DAEMON-SLOT-N; the two versions of an update are in different slots.
  const slots = role.update === null ? "-[ab]" : "-$1"
  const pattern = ({ process }: InstanceInfo) =>
    process.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&").replace(/-([ab])(-\d+)?$/, `${slots}(-[0-9]+)?`)
  return [...groups]
    .sort(([a], [b]) => naturally(a, b))
    .map(([name, members]) => {
      const processes = [...new Set(members.map(pattern))].sort().join("|")
      const sandbox = members[0]!.name.split("/")[0]
      return { name, matcher: `sandbox=${JSON.stringify(sandbox)},process=~${JSON.stringify(processes)}` }
    })
}

/** Notes the server errors of a service whose instances are ready, as `manor ps` does. */
export function withFailingRequests(status: ServiceStatus, problems: Problem[]): ServiceStatus {
  const problem = trafficProblemOf(problems, status.project, status.service)
  if (problem === undefined || status.state !== "running") return status
  const error = problem.message.replace(`${status.project}: `, "")
  return { ...status, error, state: problem.severity === "critical" ? "failing" : "running" }
}
