/** The cluster page: problems first, then projects, roles and nodes. Each part appears as its response arrives. */
import { useData, useLive } from "../api/polling.ts"
import type { RoleInfo } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { Async, Loading } from "../components/async.tsx"
import { Blocks } from "../components/instance-blocks.tsx"
import { modeLabel, NodeTiles } from "../components/node-tiles.tsx"
import { Headline, ProblemList, RoleSwatch, useInstances, useLeader, useProblems } from "../components/problems.tsx"
import { SiteLink, useProjects, useRoleLink, type Projects } from "../components/projects.tsx"
import { readyCount, RolloutProgress } from "../components/role-state.tsx"
import { isRemoved, labelOf, nodeLabelOf, newerVersion, rankOf, toneOf, worstBy } from "../lib/cluster.ts"
import { publicHost, urlOf } from "../lib/endpoints.ts"
import { listed, plural } from "../lib/format.ts"
import { link } from "../lib/router.ts"

export function ClusterPage() {
  const roles = useLive(api.roles())
  return (
    <>
      <header>
        <Headline />
        <Leadership />
        <ProblemList roles={roles.data} />
      </header>
      <Async of={roles}>{(found) => <Deployed roles={found} />}</Async>
      <Nodes />
    </>
  )
}

function Leadership() {
  const status = useData(api.status())
  const leader = useLeader()
  if (status === undefined) return null
  return (
    <p class="soft">
      {plural(status.partition.total, "node")}
      {leader && status.partition.total > 1 && (
        <>
          , led by <a href={link("node", { name: leader })}>{leader}</a>
        </>
      )}
      .
    </p>
  )
}

function Deployed({ roles }: { roles: Record<string, RoleInfo> }) {
  const projects = useProjects()
  if (projects === undefined) return <Loading />
  const deployed = Object.entries(roles).filter(([, role]) => !isRemoved(role))
  const { project = [], role = [] } = Object.groupBy(deployed, ([name]) => (projects.has(name) ? "project" : "role"))
  return (
    <>
      {(project.length > 0 || role.length === 0) && (
        <section aria-labelledby="projects">
          <h2 id="projects">Projects</h2>
          <Roles roles={project} projects={projects} />
        </section>
      )}
      {role.length > 0 && (
        <section aria-labelledby="roles">
          <h2 id="roles">Roles</h2>
          <Roles roles={role} projects={projects} />
        </section>
      )}
    </>
  )
}

function Roles({ roles, projects }: { roles: [string, RoleInfo][]; projects: Projects }) {
  const [instances, linkTo] = [useInstances(), useRoleLink()]
  const byRole = Map.groupBy(instances ?? [], (one) => one.role)
  const worst = worstBy(useProblems(), ({ role, is_redundant }) => (role === null || is_redundant ? [] : [role]))
  const sorted = roles.toSorted(([a], [b]) => rankOf(worst.get(a)) - rankOf(worst.get(b)))
  const host = publicHost(location.hostname, Object.values(useData(api.nodes()) ?? {}))
  if (sorted.length === 0)
    return (
      <p class="quiet">
        Nothing is deployed yet. Run <code>manor deploy</code> in a project's directory.
      </p>
    )
  return (
    <ul class="roles">
      {sorted.map(([name, role]) => {
        const [own, problem] = [byRole.get(name) ?? [], worst.get(name)]
        const { endpoints = [], stopped = [] } = projects.get(name) ?? {}
        const site = endpoints.find(({ url }) => url)?.url ?? endpoints.map((one) => urlOf(one, host)).find(Boolean)
        return (
          <li key={name}>
            <span>
              <RoleSwatch name={name} />
              <a href={linkTo(name)}>{name}</a>{" "}
              <span class="soft role-title">{site ? <SiteLink url={site} /> : role.title !== name && role.title}</span>
            </span>
            <span class="mono">{role.version}</span>
            <span>
              {readyCount(role, own)}
              {stopped.length > 0 && <small class="line warning">stopped: {listed(stopped)}</small>}
              {problem && <small class={`line ${toneOf(problem)}`}>{labelOf(problem)}</small>}
            </span>
            {instances && <Blocks instances={own} newer={newerVersion(role)} />}
            <RolloutProgress name={name} role={role} instances={own} />
          </li>
        )
      })}
    </ul>
  )
}

function Nodes() {
  const [nodes, instances] = [useLive(api.nodes()), useInstances()]
  const leader = useLeader()
  const byNode = Map.groupBy(instances ?? [], (one) => one.node)
  const worst = worstBy(useProblems(), ({ nodes, is_redundant }) => (is_redundant ? [] : nodes))
  const isAlone = Object.keys(nodes.data ?? {}).length === 1
  const tiles = Object.entries(nodes.data ?? {}).map(([name, node]) => {
    const [problem, mode] = [worst.get(name), modeLabel(node)]
    return {
      name,
      label: problem ? nodeLabelOf(problem) : (mode ?? (name === leader && !isAlone ? "leader" : "")),
      tone: toneOf(problem) || (mode && "warning"),
      instances: instances && (byNode.get(name) ?? []),
    }
  })
  return <Async of={nodes}>{() => <NodeTiles nodes={tiles} />}</Async>
}
