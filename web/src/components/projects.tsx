/** Which roles are Compose projects, and what follows from that for links and wording. */
import { useMemo } from "preact/hooks"
import { useData, useLive } from "../api/polling.ts"
import type { ProjectSummary } from "../api/types.ts"
import * as api from "../api/verwalter.ts"
import { isRemoved } from "../lib/cluster.ts"
import { link } from "../lib/router.ts"

export type Projects = Map<string, ProjectSummary>

/** Undefined while loading. If the request fails, the banner says so, and everything is shown as a role. */
export function useProjects(): Projects | undefined {
  const found = useData(api.projects())
  const hasFailed = useLive(api.projects()).error !== undefined
  return useMemo(() => (found || hasFailed ? new Map(Object.entries(found ?? {})) : undefined), [found, hasFailed])
}

export function useRoleLink(): (name: string) => string {
  const projects = useProjects()
  return (name) => link(projects?.has(name) ? "project" : "role", { name })
}

/** The labels of a list of everything that is deployed. */
export function useRoleNouns(): { one: string; all: string } {
  const [projects, roles] = [useProjects(), useData(api.roles()) ?? {}]
  if (!projects?.size) return { one: "Role", all: "All roles" }
  return Object.entries(roles).every(([name, role]) => projects.has(name) || isRemoved(role))
    ? { one: "Project", all: "All projects" }
    : { one: "Project or role", all: "All projects and roles" }
}

export function SiteLink({ url }: { url: string }) {
  return (
    <a href={url} target="_blank" rel="noreferrer">
      {url}
    </a>
  )
}
