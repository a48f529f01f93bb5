import assert from "node:assert/strict"
import { test } from "node:test"
import type { Process } from "../src/api/cantal.ts"
import type { Problem } from "../src/api/types.ts"
import { commandOf, mayActOn } from "../src/lib/commands.ts"
import { gridOf, parseRange, rangeParams, SPANS, windowOf } from "../src/api/time-range.ts"
import { findIncidents, mostFailing, unsuspectedFor } from "../src/lib/incidents.ts"
import { graphGroups, nodeLabelOf, replacementOf } from "../src/lib/cluster.ts"
import { publicHost, urlOf } from "../src/lib/endpoints.ts"
import { bytes, count, duration, listed, percent, short, withUnit } from "../src/lib/format.ts"
import { linePerService } from "../src/lib/graph-queries.ts"
import { readable } from "../src/lib/logs.ts"
import { layOut, type Marker } from "../src/lib/marker-layout.ts"
import { nameInstance } from "../src/lib/names.ts"
import { rates, rows } from "../src/lib/processes.ts"
import { completions, placeAt, unitOf } from "../src/lib/promql.ts"
import { extendGrid, type Grid } from "../src/api/series.ts"
import { World } from "../dev/world.ts"

test("a node's label says whose problem it is", () => {
  const label = (kind: string, role: string | null, subject: string | null) =>
    nodeLabelOf({ kind, role, subject } as Problem)
  assert.equal(label("not_ready", "shop", "web"), "web: not ready")
  assert.equal(label("render_failed", "shop", null), "shop: render failed")
  assert.equal(label("node_dead", null, "node1"), "down")
})

test("graphs have a line per daemon, and per version during an update", () => {
  const world = new World()
  world.replacements = 0
  const groups = () => graphGroups(world.roleInfos()["site"]!, world.instances().slice(0, 6))
  assert.deepEqual(groups(), [{ name: "web", matcher: 'sandbox="site",process=~"web-[ab](-[0-9]+)?"' }])
  world.act({ role: "site", action: "start_update", version: "v1.3" })
  Object.assign(world.placed[0]!, { version: "v1.3", slot: "b-7" })
  assert.deepEqual(groups(), [
    { name: "v1.2", matcher: 'sandbox="site",process=~"web-a(-[0-9]+)?"' },
    { name: "v1.3", matcher: 'sandbox="site",process=~"web-b(-[0-9]+)?"' },
  ])
})

test("the windows of a graph leave nothing out, up to its end", () => {
  const to = Date.parse("2027-01-01T12:34:56Z")
  for (const span of Object.values(SPANS)) {
    const { start, step, count } = gridOf({ from: to - span, to })
    assert.ok(windowOf({ span }) >= step)
    assert.ok(to / 1000 - (start + (count - 1) * step) < 30)
  }
})

test("incidents span short pauses, but not long ones", () => {
  const errors = [null, 50, 0, 90, 0, null, null, 20]
  const series = [{ query: 0, labels: {}, values: errors }]
  assert.deepEqual(findIncidents({ start: 60, step: 60, count: 8, series, warnings: [] }), [
    { from: 60_000, to: 240_000, errors: 140, peak: 180_000 },
    { from: 420_000, to: 480_000, errors: 20, peak: 420_000 },
  ])
})

test("errors go to the release that served them, not to its fix or its predecessor", () => {
  const releases = [3, 2, 1].map((n) => ({
    version: `v${n}`,
    result: "replaced" as const,
    periods: [{ since: 10 * n, until: 10 * n + 12 }],
  }))
  const blamed = (from: number, ...labels: string[]) => {
    const served = labels.map((label) => ({ service: "web", versions: label.split(","), errors: 5, requests: 9 }))
    return mostFailing(releases, served, { from, to: 40 })?.version
  }
  assert.equal(blamed(0, "v2", "v2,v3"), "v2")
  assert.equal(blamed(0, "v1,v2"), "v2")
  assert.equal(blamed(35, "v1"), "v3") // web has not changed since v1
  const canary = { service: "web", versions: ["v1", "v2"], errors: 200, requests: 800 }
  const background = { ...canary, versions: ["v1"], errors: 1 }
  assert.equal(mostFailing(releases, [canary, background], { from: 0, to: 40 })?.version, "v2")
})

test("errors that begin with a failed release are blamed on it, also while its predecessor starts again", () => {
  const blamed = (since: number) => {
    const releases = [
      { version: "v2", result: "failed" as const, periods: [{ since, until: since + 30_000 }] },
      { version: "v1", result: "current" as const, periods: [{ since: 0 }] },
    ]
    const served = [
      { service: "web", versions: ["v1"], errors: 200, requests: 700 },
      { service: "web", versions: ["v1", "v2"], errors: 150, requests: 150 },
    ]
    return mostFailing(releases, served, { from: 60_000, to: 360_000 })?.version
  }
  assert.equal(blamed(50_000), "v2")
  assert.equal(blamed(300_000), "v1") // a repair that failed
})

test("a release is not blamed for errors that begin long after it, unless it was found bad", () => {
  const release = { version: "v2", result: "current" as const, periods: [{ since: 0 }] }
  const verdict = { version: "v2", compared_with: "v1", outcome: "passed" as const, since: 0, until: 300_000 }
  const minute = (number: number) => ({ from: number * 60_000, to: (number + 1) * 60_000 })
  assert.equal(unsuspectedFor(release, minute(6)), undefined)
  assert.equal(unsuspectedFor({ ...release, verdict }, minute(6)), 360_000)
  assert.equal(unsuspectedFor(release, minute(60)), 3_600_000)
  assert.equal(unsuspectedFor({ ...release, result: "rolled back" }, minute(60)), undefined)
})

test("a time range survives a link, in any zone", () => {
  const range = parseRange(new URLSearchParams("from=2027-01-01T14:00+02:00&to=2027-01-01T12:10:00Z"))
  assert.deepEqual(rangeParams(range), { from: "2027-01-01T12:00:00Z", to: "2027-01-01T12:10:00Z", span: null })
  assert.deepEqual(gridOf(range), { start: range.from! / 1000, step: 3, count: 201 })
  assert.deepEqual(parseRange(new URLSearchParams("from=soon&span=constructor"), "5 min"), { span: 300_000 })
})

test("units follow from the query", () => {
  for (const [query, shown] of [
    ["histogram_quantile(0.9, rate(http_request_seconds_bucket[1m]))", "400 ms"],
    ["rate(a_seconds_sum[1m]) / rate(a_seconds_count[1m])", "400 ms"],
    ["rate(a_seconds_count[1m])", "0.4/s"],
    ['rate(container_cpu_usage_seconds_total{id="/"}[1m])', "0.4 cores"],
    ["a_bytes / b_bytes", "0.4"],
  ] as const)
    assert.equal(withUnit(unitOf(query), 0.4), shown, query)
  assert.deepEqual(
    [0.00025, -1.5, 90].map((value) => withUnit("seconds", value)),
    ["250 µs", "-1.5 s", "1.5 min"],
  )
})

test("an operator's globs decide which actions are shown", () => {
  const caller = { name: "ann", role: "operator", acts_on: ["site*", "a.b", "db[!2]"] }
  const roles = ["site-2", "a.b", "axb", "db1", "db2", "_cluster"]
  assert.deepEqual(
    roles.filter((role) => mayActOn(caller, role)),
    ["site-2", "a.b", "db1"],
  )
})

test("figures have three digits that matter, and a unit", () => {
  assert.deepEqual([0, 0.01234, 3.456, 99.96, 1234].map(short), ["0", "0.012", "3.46", "100", "1234"])
  assert.deepEqual([0, 999, 1000, 5 * 2 ** 20, 2 ** 40].map(bytes), ["0 B", "999 B", "0.98 KiB", "5 MiB", "1 TiB"])
  assert.deepEqual([9999, 12_345, 3.1e9].map(count), ["9999", "12.3k", "3.1G"])
  assert.deepEqual([0.0123, 0.346, 1].map(percent), ["1.2 %", "35 %", "100 %"])
  assert.deepEqual([5, 1500, 59_900, 61_000, 7_500_000, 90_000_000].map(duration), [
    "5 ms",
    "1.5 s",
    "59 s",
    "1 min",
    "2 h 5 min",
    "1 d 1 h",
  ])
  assert.deepEqual(
    [["a"], ["a", "b"], ["a", "b", "c", "d"]].map((names) => listed(names)),
    ["a", "a and b", "a, b and 2 more"],
  )
})

test("new samples go on where the old ones end; what is missing stays a gap", () => {
  const window = (start: number, from: number) => ({ start, from, step: 10, count: 4, warnings: [] })
  const result = (...values: [number, string][]) => [[{ metric: { instance: "a" }, values }]]
  const first: Grid = extendGrid(undefined, result([0, "1"], [10, "2"], [30, "4"]), window(0, 0))
  assert.deepEqual(first.series[0]!.values, [1, 2, null, 4])
  const second = extendGrid(first, result([30, "5"], [50, "+Inf"]), window(20, 30))
  assert.deepEqual(second.series[0]!.values, [null, 5, null, null])
  assert.deepEqual(extendGrid(second, [[]], window(1000, 1000)).series, [])
})

const process = (pid: number, ppid: number, cpu: number, started = 0): Process => ({
  pid,
  ppid,
  uid: 0,
  name: `p${pid}`,
  cmdline: [],
  state: "S",
  threads: 1,
  container: null,
  started,
  cpu_seconds: cpu,
  rss: pid,
  read_bytes: null,
  written_bytes: 0,
})

test("branches of the tree are ordered by the sum of what is in them", () => {
  const before = {
    now: 0,
    boot_time: 0,
    processes: [process(1, 0, 0), process(2, 1, 0), process(3, 1, 0), process(4, 3, 0), process(5, 1, 9)],
  }
  const now = {
    now: 2000,
    boot_time: 0,
    processes: [process(1, 0, 0), process(2, 1, 1), process(3, 1, 0), process(4, 3, 2), process(5, 1, 1, 500)],
  }
  const rate = rates(before, now)
  assert.deepEqual(
    [...rate].map(([pid, { cpu }]) => [pid, cpu]),
    [
      [1, 0],
      [2, 0.5],
      [3, 0],
      [4, 1],
    ],
  ) // 5 is another process with an old number
  const tree = rows(now.processes, rate, { by: "cpu", down: true }, "", true)
  assert.deepEqual(
    tree.map(({ pid, depth }) => [pid, depth]),
    [
      [1, 0],
      [3, 1],
      [4, 2],
      [2, 1],
      [5, 1],
    ],
  )
  assert.deepEqual(
    rows(now.processes, rate, { by: "cpu", down: true }, "p4", true).map((row) => row.pid),
    [4],
  )
})

test("what can be completed depends on where the cursor stands", () => {
  const at = (text: string) => {
    const place = placeAt(text, text.length)
    return place === null ? null : [place.is, place.word]
  }
  assert.deepEqual(at("sum(node_l"), ["metric", "node_l"])
  assert.deepEqual(at("node_load1{in"), ["label", "in"])
  assert.deepEqual(at('x{a="}",ins'), ["label", "ins"])
  assert.deepEqual(at('x{instance=~"al'), ["value", "al"])
  assert.deepEqual(at("sum by (instance, mo"), ["label", "mo"])
  assert.deepEqual([at('label_replace(x, "a'), at("rate(x[5m])")], [null, null])
  assert.deepEqual(completions(["node_load1", "load", "up"], "lo", 5), ["load", "node_load1"])
})

test("escape sequences vanish from what programs write, other control characters are seen", () => {
  assert.equal(readable("\x1b[1;31mred\x1b[0m \x1b]0;title\x07bell\x07 tab\tnul\0"), "red bell␇ tab\tnul␀")
})

test("the command that does the same can be pasted into a shell", () => {
  assert.equal(commandOf({ role: "site", action: "scale", daemon: "web", count: 4 }), "verwalter-ctl scale site web 4")
  assert.equal(
    commandOf({ role: "_cluster", action: "drain_node", node: "a; rm 'x'" }),
    `manor node drain 'a; rm '\\''x'\\'''`,
  )
})

test("a project's actions name manor commands, or none", () => {
  const commands = [
    commandOf({ role: "shop", action: "scale", daemon: "web", count: "auto" }, true),
    commandOf({ role: "shop", action: "restart", daemon: "web" }, true),
    commandOf({ role: "shop", action: "revert" }, true),
    commandOf({ role: "shop", action: "pause" }, true),
  ]
  assert.deepEqual(commands, [
    "manor scale -p shop web=auto",
    "manor restart -p shop web",
    "manor rollback -p shop",
    null,
  ])
})

test("a project's progress leaves out the services that keep running", () => {
  const instances = new World({ project: true }).instances().filter((one) => one.role === "shop")
  instances.at(-1)!.process = "web-b-0"
  assert.deepEqual(replacementOf({ web: "web-b" }, instances), { services: ["web"], ready: 1, old: 2, percent: 33 })
})

test("a published port links to a live node, unless the page's own host is one", () => {
  const world = new World()
  world.off.set("node1", 0)
  const nodes = Object.values(world.nodeInfos())
  assert.equal(publicHost("127.0.0.1", nodes), "10.77.0.2")
  assert.equal(publicHost("node3.example.com", nodes), "node3.example.com")
  assert.equal(publicHost("localhost", [{ ...nodes[1]!, address: "fd00::2" }]), "[fd00::2]")
  const ports = [{ port: 80 }, { port: 443 }, { port: 81 }, { port: 53, udp: true }, { port: 81, loopback: true }]
  assert.deepEqual(
    ports.map((port) => urlOf({ service: "web", target: 8000, ...port }, "a")),
    ["http://a", "https://a", "http://a:81", null, null],
  )
})

test("crowded markers are labelled by the failed release, or else by the newest", () => {
  const labels = (positions: number[], failed?: number) => {
    const markers = positions.map((at, index): Marker => ({
      at,
      text: "",
      href: "",
      label: `v20270102.${index}`,
      kind: index === failed ? "failed" : "deployment",
    }))
    return layOut(markers, (at) => at).map(({ label }) => label?.text ?? "")
  }
  assert.deepEqual(labels([0.8, 0.85, 0.9]), ["", "", "v20270102.2"])
  assert.deepEqual(labels([0.8, 0.85, 0.9], 1), ["", "v20270102.1", ""])
  assert.deepEqual(labels([0, 0.89, 0.9]), ["v20270102.0", "v20270102.2 and 1 more"])
})

test("instances are named without their slots", () => {
  const names = ["shop/web-a.0", "web-b-7.0", "plan-a-b.1", "shop/cmd.migrate", "cmd-a.0", "shop/web"]
  assert.deepEqual(names.map(nameInstance), ["shop/web.0", "web.7", "plan-a.1", "shop/migrate", "cmd.0", "shop/web"])
})

test("a graph's lines are named after services, also those of jobs", () => {
  const [, pattern] = /"process", "(.*)"/.exec(linePerService("shop").combine("sum", "up"))!
  const serviceOf = (process: string) => new RegExp(`^${pattern}$`).exec(process)![1]
  assert.deepEqual(["web-a", "web-b-7", "cmd.migrate", "cmd-a"].map(serviceOf), ["web", "web", "migrate", "cmd"])
})
