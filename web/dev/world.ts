/** A simulated cluster that produces the API's response types, for developing and testing the UI. */
import type { Labels, Processes } from "../src/api/cantal.ts"
import type { ActionResult, Decision, InstanceInfo, NodeInfo, Problem, RoleInfo, Status } from "../src/api/types.ts"
import type { Action } from "../src/api/verwalter.ts"
import type { BadRelease } from "./bad-release.ts"
import { chance, wave } from "./metrics.ts"

export const HOSTILE = `<img src=x onerror="document.title='broken into'">\u001b[31m\u202e`

type Placed = {
  role: string
  daemon: string
  slot: string
  version: string
  node: string
  since: number
  restarts: number
  error: string | null
}
type Role = {
  title: string
  daemon: string
  version: string
  versions: string[]
  previous: string
  failed: RoleInfo["failed_versions"]
  update: { to: string; began: number; back: boolean } | null
}
export type Options = { nodes?: number; processes?: number; hostile?: boolean; project?: boolean }

export const PROJECT = "shop"
export const SERVICES: Record<string, number> = { db: 1, seed: 1, web: 3 }

const STARTS_MS = 1500
const STEP_MS = 1200 // an update replaces one instance in this time
const USUAL: [name: string, title: string, daemon: string, count: number | "each"][] = [
  ["site", "Guest book", "web", 6],
  ["balancer", "nginx in front of the site", "nginx", "each"],
  ["database", "PostgreSQL", "postgres", 1],
]
const MORE: typeof USUAL = [
  ["api", "For the apps", "server", 120],
  ["mail", "Outgoing mail", "sender", 40],
  ["images", "Thumbnails", "resizer", 80],
  ["search", "Full text", "index", 60],
  ["queue", "Work to do", "redis", 3],
  ["worker", "Work being done", "worker", 150],
]

export class World {
  readonly nodes: string[]
  readonly off = new Map<string, number>() // since when
  readonly modes = new Map<string, string>()
  readonly roles = new Map<string, Role>()
  readonly removed = new Set<string>()
  quiet: RoleInfo["quiet"] // of the project
  readonly manualCounts = new Map<string, number>() // by ROLE/DAEMON
  readonly actions: Action[] = []
  hazards: string[] = [] // of any change of version
  placed: Placed[] = []
  unplaced: Record<string, Record<string, number>> = {} // role -> daemon -> count
  leader: string | null
  replacements = Infinity // instances that updates may still replace; tests stop an update with it
  began = Date.now() - 3 * 3600_000
  changed = Date.now() - 200_000
  decisions: Decision[] = []
  problems: Problem[] = [] // set by tests: only verwalter computes them
  badRelease?: BadRelease
  readonly options: Options

  constructor(options: Options = {}) {
    this.options = options
    const count = options.nodes ?? 3
    this.nodes = Array.from({ length: count }, (_, i) => `node${i + 1}`)
    if (options.hostile === true) this.nodes.push(HOSTILE)
    this.leader = this.nodes[Math.min(1, count - 1)]!
    for (const [name, title, daemon, instances] of count > 10 ? [...USUAL, ...MORE] : USUAL)
      this.add(name, title, daemon, instances)
    if (options.hostile === true) this.add(HOSTILE, HOSTILE, HOSTILE, 2)
    if (options.project === true)
      for (const [service, count] of Object.entries(SERVICES)) this.add(PROJECT, PROJECT, service, count)
    const told = [
      "site: version v1.1",
      "site: web 2 -> 4 (by ann)",
      "site: web 4 -> 6, 214 requests a second",
      "node3: maintenance (by ben)",
      "node3: active (by ben)",
      "site: update v1.1 -> v1.2 (by ann)",
      "site: v1.2 serves",
    ]
    const last = this.changed
    told.forEach((text, i) => this.note(text, last - (told.length - 1 - i) * 400_000))
  }

  private add(name: string, title: string, daemon: string, count: number | "each"): void {
    const version = name === "site" ? "v1.2" : "v3"
    const versions = name === "site" ? ["v1.3", "v1.2", "v1.1"] : name === PROJECT ? ["v3", "v2", "v1"] : ["v3", "v2"]
    this.roles.set(name, {
      title,
      daemon,
      version,
      versions,
      previous: versions[versions.indexOf(version) + 1]!,
      failed: {},
      update: null,
    })
    const where = Array.from(
      { length: count === "each" ? this.nodes.length : count },
      (_, i) => this.nodes[(i + (count === 1 ? 2 : 0)) % this.nodes.length]!,
    )
    for (const node of where)
      this.placed.push({ role: name, daemon, slot: "a", version, node, since: this.began, restarts: 0, error: null })
  }

  note(text: string, at = Date.now()): void {
    this.decisions.unshift({
      id: `${at}-1`,
      at,
      reason: "action",
      changes: [text],
      error: null,
      took_ms: 1.7,
      leader: "node2",
      nodes: [],
      has_details: true,
    })
    this.changed = at
  }

  /** Advances running updates. */
  private tick(): void {
    const now = Date.now()
    for (const [name, role] of this.roles) {
      if (role.update === null) continue
      const mine = this.placed.filter((one) => one.role === name)
      const { to, began, back } = role.update
      const goal = back ? role.version : to
      const old = mine.find((one) => one.version !== goal)
      if (old === undefined) {
        this.note(back ? `${name}: back to ${goal}` : `${name}: ${to} serves`)
        Object.assign(role, { version: goal, previous: back ? role.previous : role.version, update: null })
      } else if (now - began > STEP_MS && this.replacements > 0) {
        this.replacements--
        Object.assign(old, { version: goal, slot: old.slot === "a" ? "b" : "a", since: now })
        role.update.began = now
      }
    }
  }

  status(): Status {
    this.tick()
    const responsive = this.nodes.length - this.off.size
    return {
      version: "1.0.0",
      id: idOf(this.nodes[0]!),
      name: "node1.example.com",
      hostname: this.nodes[0]!,
      cluster: "demo",
      leader:
        this.leader === null
          ? null
          : { id: idOf(this.leader), name: this.leader, hostname: this.leader, address: "10.77.0.2:8379" },
      state: this.leader === null ? "Electing" : this.leader === this.nodes[0] ? "Leader" : "Follower",
      epoch: 12,
      partition: {
        total: this.nodes.length,
        responsive,
        majority: responsive * 2 > this.nodes.length,
        minority_allowed: true,
      },
      schedule_id: idOf(String(this.changed)),
      silent_members: [],
      forgotten_nodes: [],
      schedule_status: this.leader === null ? "unstable" : "ok",
      roles: this.roles.size,
      failed_roles: [],
      orphaned_roles: [],
      scheduler: {
        engine: "roles.yaml",
        directory: "v1",
        last_ms: 1.8,
        rounds: 5121,
        failures_in_row: 0,
        hash: null,
        warnings: [],
        shadows: {},
      },
      errors: {},
    }
  }

  report(problem: Pick<Problem, "kind" | "message"> & Partial<Problem>): void {
    const [since, nodes] = [Date.now() - 95_000, problem.node ? [problem.node] : []]
    this.problems.push({
      severity: "critical",
      role: null,
      subject: null,
      node: null,
      nodes,
      since,
      remedy: "",
      domains: [],
      command: null,
      errors: {},
      instances: {},
      part_of: null,
      is_redundant: false,
      ...problem,
    })
  }

  /** The last instance of `site` crashes again and again, and is ready in between. */
  crashLoop(): void {
    const index = this.placed.findLastIndex((one) => one.role === "site")
    Object.assign(this.placed[index]!, { restarts: 7, error: "exit status 1" })
    const { node, name } = this.instances()[index]!
    this.report({
      kind: "crash_loop",
      role: "site",
      node,
      instances: { [node]: [name] },
      message: `site: web is in a crash loop on ${node} (7 restarts): exit status 1`,
      remedy: "Read its last output. If a release caused this, roll back.",
      command: "manor logs site",
    })
  }

  instances(): InstanceInfo[] {
    this.tick()
    const counters = new Map<string, number>()
    return this.placed.map(({ slot, ...one }) => {
      const process = `${one.daemon}-${slot}`
      const key = `${one.role}/${process} ${one.node}`
      const n = counters.get(key) ?? 0
      counters.set(key, n + 1)
      const state = this.off.has(one.node) ? "unknown" : Date.now() - one.since < STARTS_MS ? "starting" : "ready"
      const health = { state, crash_loop: false, between_crashes: false } as const
      return { ...one, name: `${one.role}/${process}.${n}`, process, ...health, exited: one.daemon === "seed" }
    })
  }

  roleInfos(): Record<string, RoleInfo> {
    const byRole = Map.groupBy(this.instances(), (one) => one.role)
    const last = {
      id: "1",
      node: "node1",
      status: "done",
      exit: 0,
      last_line: "",
      started: this.began,
      ended: this.began + 4200,
    }
    const clean = { schedule: "17 3 * * *", next_at: this.began + 86_400_000, running: false, last }
    const describe = (name: string, { title, version, versions, previous, failed, update }: Role): RoleInfo => {
      const own = byRole.get(name) ?? []
      return {
        title,
        version: this.removed.has(name) ? null : version,
        versions,
        sandbox: name,
        nodes: [...new Set(own.map((one) => one.node))],
        wanted: own.length,
        ready: own.filter((one) => one.state === "ready").length,
        verdict: null,
        rollback_to: update === null ? previous : version,
        failed_versions: failed,
        unplaced: this.unplaced[name] ?? {},
        jobs: name === "site" || name === PROJECT ? { clean } : {},
        update: update && {
          from: version,
          to: update.to,
          step: "share 100%",
          direction: update.back ? "backward" : "forward",
          paused: false,
          waits_for: `${own.at(-1)!.node} to be ready`,
        },
        error: null,
        up_timeout_s: null,
        restart_error: null,
        maintenance_services: [],
        ...(name === PROJECT && this.quiet && { quiet: this.quiet }),
        waits_for: null,
        bad_versions: {},
        failed: {},
        orphaned: [],
        unplaced_reasons: {},
        volume_waits: {},
        completed: 0,
        given_up: {},
        crash_loops: {},
        unproven: {},
        cutover: null,
        missing_daemons: {},
        declared_by: name === PROJECT ? "release" : null,
        with: [],
        volumes: name === PROJECT ? { data: "node3" } : {},
      }
    }
    return Object.fromEntries([...this.roles].map(([name, role]) => [name, describe(name, role)]))
  }

  nodeInfos(): Record<string, NodeInfo> {
    const byNode = Map.groupBy(this.instances(), (one) => one.node)
    const describe = (name: string, index: number): NodeInfo => {
      const [own, mode] = [byNode.get(name) ?? [], this.modes.get(name) ?? "active"]
      const instances = Object.fromEntries(own.map(({ name, state, since }) => [name, { state, since: since! }]))
      return {
        id: idOf(name),
        name: `${name}.example.com`,
        address: `10.77.0.${index + 1}`,
        self: name === this.leader,
        state: this.off.has(name) ? "dead" : "alive",
        silence_ms: 0,
        former_ids: [],
        ambiguous: false,
        errors: {},
        instances: own.length,
        mode: { mode, since: null, until: null, drained: mode === "drain" && own.length === 0 },
        report: {
          id: idOf(name),
          hostname: name,
          at: Date.now(),
          instances,
          machine: { capacity: { cpu: 8, memory: 2 ** 34 } },
        },
      }
    }
    return Object.fromEntries(this.nodes.map((name, index) => [name, describe(name, index)]))
  }

  act(action: Action & { accepted_hazards?: string[] }): ActionResult {
    const accepted = action.accepted_hazards
    if (accepted && this.hazards.some((hazard) => !accepted.includes(hazard)))
      return { ok: false, error: this.hazards[0], hazards: this.hazards }
    this.actions.push(action)
    if (action.role === "_cluster" && "node" in action) {
      this.modes.set(action.node, action.action.replace("_node", ""))
      if (action.action === "drain_node")
        this.placed = this.placed.map((one) =>
          one.node !== action.node
            ? one
            : { ...one, node: this.nodes.find((name) => !this.modes.has(name))!, since: Date.now() },
        )
      this.note(`${action.node}: ${action.action.replace("_node", "")} (by ann)`)
      return { ok: true, message: `${action.node} has changed its mode` }
    }
    const role = this.roles.get(action.role)
    if (role === undefined) return { ok: false, error: `there is no role ${action.role}` }
    if (action.action === "start_update" || (action.action === "rollback" && role.update === null)) {
      if (role.update !== null) return { ok: false, error: `an update to ${role.update.to} runs` }
      role.update = { to: action.version, began: Date.now(), back: false }
      this.note(`${action.role}: update ${role.version} -> ${action.version} (by ann)`)
      return { ok: true, message: `update to ${action.version} begins` }
    }
    if (action.action === "rollback" && role.update !== null) {
      role.update.back = true
      return { ok: true, message: `back to ${role.version}` }
    }
    if (action.action === "scale") return { ok: true, message: this.scale(action.role, action.daemon, action.count) }
    return { ok: true, message: "done" }
  }

  private scale(role: string, daemon: string, manual: number | "auto"): string {
    const mine = this.placed.filter((one) => one.role === role && one.daemon === daemon)
    const count = manual !== "auto" ? manual : role === PROJECT ? SERVICES[daemon]! : mine.length
    if (manual === "auto") this.manualCounts.delete(`${role}/${daemon}`)
    else this.manualCounts.set(`${role}/${daemon}`, manual)
    const like = mine[0] ?? {
      role,
      daemon,
      slot: "a",
      version: this.roles.get(role)!.version,
      restarts: 0,
      error: null,
    }
    for (let n = mine.length; n < count; n++)
      this.placed.push({ ...like, node: this.nodes[n % this.nodes.length]!, since: Date.now() })
    const gone = new Set(mine.slice(count))
    this.placed = this.placed.filter((one) => !gone.has(one))
    this.note(`${role}: ${daemon} ${mine.length} -> ${count} (by ann)`)
    return `${count} instances wanted`
  }

  /** As `manor down` does. */
  remove(role: string): void {
    this.removed.add(role)
    this.placed = this.placed.filter((one) => one.role !== role)
  }

  containers(): Labels[] {
    return this.instances().map(({ node, role, process, name }) => ({
      instance: node,
      sandbox: role,
      process,
      instance_name: name,
      name: name.replace("/", ":"),
    }))
  }

  processes(node: string): Processes {
    const now = Date.now()
    const all: Processes["processes"] = []
    const add = (pid: number, ppid: number, name: string, cmdline: string[], container: string | null = null) => {
      const load = wave(`${node}${pid}`, 0) ** 6
      all.push({
        pid,
        ppid,
        uid: 0,
        name,
        cmdline,
        state: "S",
        threads: 1 + Math.floor(chance(`${pid}t`) * 8),
        container,
        started: this.began + pid,
        cpu_seconds: Math.round((100 * 0.5 * load * (now - this.began + 40 * Math.sin(now / 900 + pid))) / 1000) / 100,
        rss: Math.round(2e6 + 2e8 * chance(`${pid}m`) ** 4),
        read_bytes: 4096 * pid,
        written_bytes: Math.floor((load * 1e5 * (now - this.began)) / 1000),
      })
    }
    add(1, 0, "systemd", ["/sbin/init"])
    add(2, 0, "kthreadd", [])
    for (let pid = 3; pid < 20; pid++) add(pid, 2, `kworker/${pid % 2}:${pid}`, [])
    add(300, 1, "sshd", ["sshd: /usr/sbin/sshd -D"])
    add(310, 1, "cantal-agent", ["/usr/lib/manor/bin/python", "/usr/bin/cantal-agent"], "cantal")
    add(320, 1, "verwalter", ["/usr/lib/manor/bin/python", "/usr/bin/verwalter", "--use-sudo"], "verwalter")
    add(330, 1, "lithos_tree", ["/usr/lib/manor/bin/python", "/usr/bin/lithos_tree"], "lithos")
    let pid = 1000
    for (const { instance, name, process } of this.containers()) {
      if (instance !== node) continue
      const init = pid++
      add(init, 330, "manor-init", ["/dev/.manor-init"], name!)
      add(pid++, init, process!.replace(/-[ab]$/, ""), [`/usr/bin/${process}`, "--port", "8080"], name!)
    }
    if (this.options.hostile === true) add(pid++, 300, HOSTILE, [HOSTILE, "x".repeat(10_000)], HOSTILE)
    const runaway = {
      pid: 999,
      ppid: 300,
      uid: 0,
      name: "python3",
      cmdline: ["python3", "loop.py"],
      state: "R",
      threads: 1,
      container: null,
    }
    all.push({
      ...runaway,
      started: this.began,
      cpu_seconds: (0.98 * (now - this.began)) / 1000,
      rss: 9e6,
      read_bytes: 0,
      written_bytes: 0,
    })
    while (all.length < (this.options.processes ?? 60))
      add(pid++, 300, "worker", ["/usr/bin/worker", "--number", String(pid)])
    return { now, boot_time: this.began, processes: all }
  }
}

export const idOf = (name: string): string =>
  (chance(name) * 2 ** 32).toString(16).padStart(8, "0").repeat(4).slice(0, 32)
