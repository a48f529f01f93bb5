/** The Compose project of the simulated cluster, as `/v1/projects` describes it. */
import type { Endpoint, Project, ProjectSummary, ReleaseInfo, ServiceStatus } from "../src/api/types.ts"
import { FAILED_RELEASE, INCIDENT } from "./traffic.ts"
import { HOSTILE, idOf, PROJECT, SERVICES, type World } from "./world.ts"

const SUBJECTS = ["Show prices with tax", "Add a wish list", "Open the shop"]

const deployedAt = (index: number) => INCIDENT.from + 8.5 * 3_600_000 - index * 4 * 86_400_000

export function listProjects(world: World): Record<string, ProjectSummary> {
  const endpoints: Endpoint[] = [
    { service: "db", target: 5432, port: 5432, loopback: true },
    { service: "web", target: 8000, port: 8080 },
    { service: "web", target: 8000, domain: "shop.example.com", url: "https://shop.example.com" },
  ]
  if (world.options.hostile) endpoints.push({ service: HOSTILE, target: 80, domain: HOSTILE })
  const replacing: Record<string, string> = world.roles.get(PROJECT)?.update ? { web: "web-b" } : {}
  const stopped = Object.keys(SERVICES).filter((name) => world.manualCounts.get(`${PROJECT}/${name}`) === 0)
  return world.roles.has(PROJECT) && !world.removed.has(PROJECT) ? { [PROJECT]: { endpoints, replacing, stopped } } : {}
}

export function describeProject(world: World): Project {
  const role = world.roleInfos()[PROJECT]!
  const { endpoints, replacing } = listProjects(world)[PROJECT]!
  const text = (usual: string) => (world.options.hostile ? HOSTILE : usual)
  const release = (version: string, index: number): ReleaseInfo => {
    const reason = role.failed_versions[version]?.reason
    const other = version === role.update?.to ? "deploying" : "replaced"
    const [deployed_at, commit] = [deployedAt(index), idOf(version)]
    return {
      version,
      result: reason ? "failed" : version === role.version ? "current" : other,
      reason,
      kept: true,
      periods: [{ since: deployed_at, until: index === 0 ? null : deployedAt(index - 1) }],
      changes: [
        { service: text("web"), kind: "updated" },
        ...(index === 1 ? [{ service: "mail", kind: "removed" as const }] : []),
      ],
      rollback_effects: index === 0 ? [] : ["shop.example.com is no longer served", "seed is removed"],
      origin: { deployer: text("ann@example.com"), deployed_at, commit, subject: text(SUBJECTS[index]!) },
    }
  }
  const backups = [{ ts: world.began, file: "1.dump", hosts: ["node1", "node3"] }]
  const next_off_site = world.began + 9 * 3_600_000
  const spans = [
    { since: world.began - 30 * 3_600_000, until: world.began - 20 * 3_600_000, is_wal: true },
    { since: world.began - 18 * 3_600_000, is_wal: true },
  ]
  const lost = world.off.has("node3")
  const clean: ServiceStatus = { project: PROJECT, service: "clean", state: "job", job: role.jobs["clean"] }
  if (role.quiet?.stopped.includes("clean")) clean.kept_quiet = true
  return {
    role,
    endpoints,
    replacing,
    services: [...Object.keys(SERVICES).map((name) => describeService(world, name, endpoints)), clean],
    images: { web: { build: "web" }, db: { image: text("postgres:17") }, seed: { build: "web" } },
    volumes: [
      {
        name: `${PROJECT}/data`,
        node: "node3",
        users: [`${PROJECT}/db`],
        backups,
        next_off_site,
        spans,
        lost,
        protection: { level: lost ? "off-site" : "continuous" },
      },
    ],
    releases: world.badRelease?.releases ?? role.versions.map(release).toSpliced(1, 0, FAILED_RELEASE),
    guarantees: GUARANTEES,
    written_volumes: { db: ["data"] },
  }
}

const GUARANTEES: Project["guarantees"] = [
  {
    topic: "update",
    services: ["seed", "web"],
    effect: "overlap",
    detail: "the new instance starts before the old one stops",
  },
  { topic: "update", services: ["db"], effect: "pause", detail: "a database's open connections break" },
  { topic: "bad release", services: ["seed", "web"], effect: "rolled back" },
  {
    topic: "bad release",
    services: ["db"],
    effect: "only reported",
    detail: "a rollback would not undo changes to a volume",
    remedy:
      "if old code can always use new data, always roll back with the top-level `x-manor: { update: { watch: rollback } }`",
  },
  { topic: "node failure", services: ["seed", "web"], effect: "moved to another node" },
  {
    topic: "node failure",
    services: ["db"],
    effect: "down until the node returns",
    detail: "the project depends on 1 node\nvolumes keep db on node3",
    loss: "a lost disk costs seconds of writes to `data`",
    remedy:
      "if a node is lost: `manor backup restore shop --lost`\n" +
      "to fail over with Ceph (experimental): `manor storage enable` and named volumes with `x-manor: { replicated: true }`",
  },
]

function describeService(world: World, service: string, endpoints: Endpoint[]): ServiceStatus {
  const instances = world.instances().filter((one) => one.role === PROJECT && one.daemon === service)
  const unready = instances.filter((one) => one.state !== "ready")
  const usual = unready.length > 0 ? "starting" : instances.length === 0 ? "stopped" : "running"
  return {
    project: PROJECT,
    service,
    state: instances[0]?.exited ? "completed" : usual,
    ready: instances.length - unready.length,
    wanted: instances.length,
    manual_count: world.manualCounts.get(`${PROJECT}/${service}`) ?? null,
    scaled_by: "ann",
    published: endpoints
      .filter((one) => one.service === service)
      .map((one) => one.domain ?? `${one.port}->${one.target}`),
    instances,
  }
}
