/** The health headline and the list of problems. Both show `/v1/problems` and nothing else. */
import { useMemo, useState } from "preact/hooks"
import { useData, useLive, useNow } from "../api/polling.ts"
import type { Problem, RoleInfo } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { headlineOf, isKind, withProblems, type Instance } from "../lib/cluster.ts"
import { duration } from "../lib/format.ts"
import { SERVER_ERRORS } from "../lib/logs.ts"
import { link } from "../lib/router.ts"
import { Command } from "./dialog.tsx"
import { assignRoleColours } from "./instance-blocks.tsx"
import { useRoleLink } from "./projects.tsx"
import { Prose } from "./prose.tsx"
import { RollbackButton } from "./role-actions.tsx"

const FRESH_MS = 8000
const SHOWN_AT_FIRST = 8
const NONE: Problem[] = []

export const useProblems = (): Problem[] => useData(api.problems())?.problems ?? NONE

/** The leader's name. The status is polled apart from the problems, so it counts only while they agree. */
export function useLeader(): string | undefined {
  const status = useLive(api.status())
  const isLeaderless = useProblems().some((one) => isKind(one, "no_leader"))
  return isLeaderless || status.error ? undefined : status.data?.leader?.hostname
}

export function useInstances(): Instance[] | undefined {
  const [instances, problems] = [useData(api.instances()), useProblems()]
  return useMemo(() => {
    assignRoleColours([...new Set(instances?.map((one) => one.role))].sort())
    return instances && withProblems(instances, problems)
  }, [instances, problems])
}

export function Headline() {
  const { data, error, at = 0 } = useLive(api.problems())
  const isFresh = useNow() - at < FRESH_MS
  if (error !== undefined) return <h1>Health is unknown.</h1>
  return data && isFresh ? <h1>{headlineOf(data.problems)}</h1> : <h1 class="soft">Checking health …</h1>
}

type Props = { only?: (problem: Problem) => boolean; roles?: Record<string, RoleInfo> }

/** Problems of the whole cluster pass any filter. With `roles`, a rollback is offered where it may help. */
export function ProblemList({ only = () => true, roles }: Props) {
  const found = useData(api.problems())
  const linkTo = useRoleLink()
  const [all, setAll] = useState(false)
  const problems = found?.problems.filter((one) => only(one) || (one.role === null && one.nodes.length === 0)) ?? []
  if (problems.length === 0) return null
  const rollbacks = problems.filter((one) => isKind(one, "crash_loop", "update_stuck"))
  return (
    <>
      <ul class="problems" aria-label="Problems">
        {problems.slice(0, all ? undefined : SHOWN_AT_FIRST).map((one) => {
          const page = one.role ? linkTo(one.role) : one.node && link("node", { name: one.node })
          const message = (
            <strong>
              <Prose text={one.message} />
            </strong>
          )
          const [logs, role] = [logsOf(one), roles?.[one.role ?? ""]]
          return (
            <li key={`${one.kind} ${one.role} ${one.subject}`}>
              <i class={`mark ${one.severity}`} role="img" aria-label={one.severity} />
              <div>
                {page ? <a href={page}>{message}</a> : message}{" "}
                <small class="soft nowrap">for {duration(Math.ceil((found!.at - one.since + 1) / 1000) * 1000)}</small>
                <p class="soft">
                  <Prose text={one.remedy} /> {one.command !== null && <Command line={one.command} />}
                </p>
              </div>
              <div class="row">
                {logs && <a href={logs}>Show logs</a>}
                {role && rollbacks.includes(one) && <RollbackButton name={one.role!} role={role} />}
              </div>
            </li>
          )
        })}
      </ul>
      {!all && problems.length > SHOWN_AT_FIRST && (
        <p>
          <button onClick={() => setAll(true)}>Show all {problems.length} problems</button>
        </p>
      )}
    </>
  )
}

/** Those of a role or project, and of the nodes that it runs on. */
export function RoleProblems({ name, instances }: { name: string; instances: Instance[] }) {
  const hosts = new Set(instances.map((one) => one.node))
  const isOfHost = (problem: Problem) =>
    problem.role === null && !isKind(problem, "version_skew") && problem.nodes.some((node) => hosts.has(node))
  return <ProblemList only={(problem) => problem.role === name || isOfHost(problem)} />
}

function logsOf(problem: Problem): string | null {
  const [role, node] = [problem.role, problem.nodes[0] ?? ""]
  if (isKind(problem, "render_failed")) return link("logs", { role, node, of: "deployments" })
  if (isKind(problem, "requests_failing")) return link("logs", { role, of: "access", text: SERVER_ERRORS })
  if (isKind(problem, "job_failed")) return link("logs", { role, node, instance: `cmd.${problem.subject}` })
  if (!isKind(problem, "crash_loop", "not_ready", "update_rolled_back", "release_worse")) return null
  return link("logs", { role, node, instance: problem.instances[node]?.[0]?.split("/").at(-1) })
}
