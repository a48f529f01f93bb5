/** Every page in a browser, against the mock server. `incident.test.ts` covers failures. */
import assert from "node:assert/strict"
import { test } from "node:test"
import type { Request } from "playwright-core"
import { HOSTILE } from "../dev/world.ts"
import type { Update } from "../src/api/types.ts"
import { accessible, visit } from "./browser.ts"

const name = (of: string) => `?name=${encodeURIComponent(of)}`
const PAGES: [path: string, shows: string][] = [
  ["/", "crash loop on"],
  ["/role?name=site", "6 wanted"],
  ["/node?name=node2", "systemd"],
  ["/explore", "Busy cores of each node"],
  ["/explore?query=up", "3 series"],
  ["/history", "site: v1.2 serves"],
  ["/logs", "HTTP/1.1"],
  ["/logs?of=deployments", "is not defined"],
  ["/playground", "Kill a node"],
]

for (const [look, width] of [
  ["light", 1280],
  ["dark", 360],
] as const) {
  test(`every page is accessible: ${look}, ${width} pixels`, async (t) => {
    const { page, server, world } = await visit(
      t,
      "/",
      {},
      {},
      { colorScheme: look, viewport: { width, height: 800 }, reducedMotion: "reduce" },
    )
    world.crashLoop()
    for (const [path, shows] of PAGES) {
      await page.goto(server.url + path)
      await page.getByText(shows).first().waitFor()
      await accessible(page)
      const wide = await page.evaluate(
        () => document.documentElement.scrollWidth - document.documentElement.clientWidth,
      )
      assert.ok(wide <= 0, `${path} is wider than the window`)
    }
  })
}

test("hostile names are text on every page", async (t) => {
  const { page, server, world } = await visit(t, "/", { hostile: true })
  world.report({ kind: HOSTILE, message: HOSTILE, remedy: HOSTILE, command: HOSTILE, role: HOSTILE, node: HOSTILE })
  const role = name(HOSTILE)
  for (const path of ["/", `/role${role}`, `/node${role}`, "/logs", "/explore?query=node_load1", "/playground"]) {
    await page.goto(server.url + path)
    await page.getByText("<img src=x").first().waitFor({ state: "attached" })
    assert.equal(await page.locator('img[src="x"]').count(), 0, path)
    assert.doesNotMatch(await page.title(), /^broken into/)
  }
})

test("a version is deployed, compared with the old one, and rolled back", async (t) => {
  const { page, world } = await visit(t, "/role?name=site")
  world.replacements = 1
  await page.getByRole("button", { name: "Deploy v1.3" }).click()
  const dialog = page.getByRole("dialog")
  await dialog.getByText("This replaces 6 instances of v1.2").waitFor()
  await dialog.getByText("verwalter-ctl update site start v1.3 --cluster demo").waitFor()
  await dialog.getByRole("button", { name: "Deploy" }).click()
  await page.getByText("update to v1.3 begins").waitFor()
  await page.getByRole("progressbar", { name: "Update of site" }).waitFor()
  await page.getByText("1 of 6 so far").waitFor()
  for (const name of [/^v1.2 .* ms$/, /^v1.3 .* ms$/])
    await page.getByRole("figure").getByRole("button", { name }).waitFor()
  await page.getByRole("button", { name: "Roll back to v1.2" }).click()
  await dialog.getByRole("button", { name: "Roll back" }).click()
  await page.getByText("Rolling back from v1.3 to v1.2").waitFor()
  world.replacements = Infinity
  await page.getByText("Version v1.2, 6 of 6 ready.").waitFor()
  assert.deepEqual(
    world.actions.map((action) => action.action),
    ["start_update", "rollback"],
  )
})

test("what the scheduler refuses is said where it was asked, and nothing else happens", async (t) => {
  const { page, world } = await visit(t, "/role?name=site")
  await page.getByRole("button", { name: "Deploy v1.3" }).click()
  world.replacements = 0
  world.act({ role: "site", action: "start_update", version: "v1.1" })
  await page.getByRole("dialog").getByRole("button", { name: "Deploy" }).click()
  await page.getByRole("alert").getByText("an update to v1.1 runs").waitFor()
  await page.keyboard.press("Escape")
  await page.getByRole("dialog").waitFor({ state: "detached" })
})

test("the busiest process of a node is found, and a search finds others", async (t) => {
  const { page } = await visit(t, "/node?name=node1", { processes: 1000 })
  await page.getByRole("button", { name: "List" }).click()
  const first = page.getByRole("table", { name: "Processes" }).locator("tbody tr:not([aria-hidden])").first()
  await first.getByText("python3 loop.py").waitFor()
  await page.getByRole("searchbox", { name: "Search processes" }).fill("lithos_tree")
  await first.getByText("330", { exact: true }).waitFor()
  await page.getByRole("table", { name: "Processes" }).getByRole("button", { name: "Memory" }).click()
})

test("a thousand processes are a table that can be scrolled to its end", async (t) => {
  const { page } = await visit(t, "/node?name=node1", { processes: 1000 })
  const table = page.getByRole("table", { name: "Processes" })
  await table.waitFor()
  assert.equal(await table.getAttribute("aria-rowcount"), "1001")
  assert.ok((await table.locator("tbody tr").count()) < 100)
  await page.getByRole("button", { name: "PID" }).click()
  await page.getByRole("button", { name: "List" }).click()
  await page.keyboard.press("End")
  await table.getByText("--number 1", { exact: false }).last().waitFor()
})

test("a node is drained, and activated again", async (t) => {
  const { page } = await visit(t, "/node?name=node3")
  await page.getByRole("button", { name: "Drain" }).click()
  await page.getByRole("dialog").getByText("Its instances start on other nodes first").waitFor()
  await page.getByRole("dialog").getByRole("button", { name: "Drain" }).click()
  await page.getByText("drained", { exact: true }).waitFor()
  await page.getByText("Nothing is placed here.").waitFor()
  await page.getByRole("button", { name: "Activate" }).click()
  await page.getByRole("dialog").getByRole("button", { name: "Activate" }).click()
  await page.getByRole("button", { name: "Drain" }).waitFor()
})

test("a log is followed, and filtered by text and node", async (t) => {
  const { page, server } = await visit(t, "/logs?role=site")
  const log = page.getByRole("log")
  await log.getByText("HTTP/1.1").first().waitFor()
  server.lines.push({
    at: Date.now(),
    node: "node1",
    instance: "site/web-a.0",
    text: "\u001b[31mneedle\u001b[0m \u0007in the hay",
  })
  await log.getByText("needle ␇in the hay").waitFor()
  await page.getByRole("searchbox").fill("needle")
  await log.getByText("GET /").first().waitFor({ state: "detached" })
  assert.match(page.url(), /text=needle/)
  await page.getByRole("combobox", { name: "Node" }).selectOption("node2")
  await log.getByText("No line contains “needle”.").waitFor()
})

test("a response of an unexpected shape breaks one page and no other", async (t) => {
  const { page, world } = await visit(t, "/")
  world.roleInfos = () => ({ lua: null }) as never
  await page.getByRole("alert").getByText("This page failed to render").waitFor()
  await page.getByRole("link", { name: "Explore" }).click()
  await page.getByText("Busy cores of each node").waitFor()
})

test("without a leader the page says so, then names the new one, without being loaded again", async (t) => {
  const { page, world } = await visit(t, "/")
  await page.getByText("led by node2").waitFor()
  world.report({ kind: "no_leader", message: "the cluster has no leader" }) // the status still names node2
  await page.getByText("the cluster has no leader").waitFor()
  assert.equal(await page.getByText(/led by|^leader$/).count(), 0)
  world.problems.length = 0
  world.leader = "node3"
  await page.getByText("led by node3").waitFor()
})

test("a graph says that it is loading, and that it has failed", async (t) => {
  const { page, server, expected } = await visit(t, null)
  expected.push(/500/)
  const { promise, resolve: release } = Promise.withResolvers<void>()
  server.delayed.set("/cantal/api/v1/query_range", promise)
  await page.goto(`${server.url}/role?name=site`)
  const plot = page.locator(".graph .plot").first()
  await plot.getByText("Loading").waitFor()
  server.refused.set("/cantal/api/v1/query_range", 500)
  release()
  await plot.getByText("Not available: refused for a test.").waitFor()
  server.refused.clear()
  await plot.locator("canvas").waitFor()
  assert.equal(await plot.locator("p").count(), 0)
})

test("only an update that holds can proceed, whatever it says it waits for", async (t) => {
  const { page, server, world } = await visit(t, null)
  const roles = world.roleInfos()
  const starting = { from: "v1.2", to: "v1.3", step: null, direction: "forward", paused: false }
  let update: Update = { ...starting, waits_for: "placeholder to be ready" }
  world.roleInfos = () => ({ ...roles, site: { ...roles["site"]!, update } })
  await page.goto(`${server.url}/role?name=site`)
  await page.getByRole("button", { name: "Pause" }).waitFor()
  assert.equal(await page.getByRole("button", { name: "Proceed" }).count(), 0)
  update = { ...starting, waits_for: "an operator", holding: true }
  await page.getByRole("button", { name: "Proceed" }).waitFor()
})

test("when the agent stops answering, the page says how old it is, and goes on when it can", async (t) => {
  const { page, server, expected } = await visit(t, "/")
  expected.push(/ERR_EMPTY_RESPONSE|ERR_CONNECTION/)
  await page.getByText("The cluster is healthy.").waitFor()
  for (const path of ["/v1", "/cantal", "/playground"]) server.refused.set(path, 0)
  await page.getByText("does not respond.").waitFor()
  await page.getByText("This data is from").waitFor()
  await page.getByText("Health is unknown.").waitFor()
  server.refused.clear()
  await page.getByText("does not respond.").waitFor({ state: "detached" })
  await page.getByText("The cluster is healthy.").waitFor()
})

test("who has no token is asked for one; a link signs in and leaves no token in the address", async (t) => {
  const { page, server, expected } = await visit(t, "/", {}, { token: "ann.secret" })
  expected.push(/status of 401/)
  await page.getByLabel("Token").fill("wrong")
  await page.getByRole("button", { name: "Sign in" }).click()
  await page.getByRole("alert").getByText("this token is not known here").waitFor()
  await page.getByLabel("Token").fill("ann.secret")
  await page.getByRole("button", { name: "Sign in" }).click()
  await page.getByText("The cluster is healthy.").waitFor()
  await page.context().clearCookies()
  await page.goto("about:blank")
  await page.goto(`${server.url}/role?name=site#token=ann.secret`)
  await page.getByText("6 of 6 ready").waitFor()
  assert.equal(page.url(), `${server.url}/role?name=site`)
})

test("a cantal without verwalter has the pages Node and Explore", async (t) => {
  const { page, world } = await visit(t, "/", {}, { alone: true })
  await page.getByRole("heading", { name: "node1", level: 1 }).waitFor()
  world.off.set("node3", Date.now() - 60_000)
  await page.getByText("node3 is down.").waitFor()
  await page.getByRole("table", { name: "Processes" }).getByText("systemd").waitFor()
  assert.deepEqual(await page.getByRole("navigation").getByRole("link").allTextContents(), ["Node", "Explore"])
  await page.getByRole("link", { name: "Explore" }).click()
  await page.getByRole("link", { name: "Memory in use" }).click()
  await page.getByText("2 series").waitFor()
})

test("names of metrics, labels and values are completed by keyboard", async (t) => {
  const { page, expected } = await visit(t, "/explore")
  expected.push(/status of 400/)
  const field = page.getByRole("combobox", { name: "Query in PromQL" })
  await field.pressSequentially("node_lo")
  await page.getByRole("option", { name: "node_load1" }).waitFor()
  await field.press("ArrowDown")
  await field.press("Tab")
  await field.pressSequentially("{inst")
  await page.getByRole("option", { name: "instance" }).waitFor()
  await field.press("ArrowDown")
  await field.press("Enter")
  await field.pressSequentially('="')
  await page.getByRole("option", { name: "node2" }).click()
  await field.pressSequentially('"}')
  assert.equal(await field.inputValue(), 'node_load1{instance="node2"}')
  await field.press("Enter")
  await page.getByText("1 series").waitFor()
  await field.fill("sum(")
  await field.press("Enter")
  await page.getByRole("alert").getByText("parse error: unclosed left parenthesis").waitFor()
})

test("keys that come before the next frame land after a completed name", async (t) => {
  const { page } = await visit(t, "/explore")
  const field = page.getByRole("combobox", { name: "Query in PromQL" })
  await field.pressSequentially("node_l")
  await page.getByRole("option", { name: "node_load1" }).waitFor()
  const frames = await page.evaluateHandle(() => {
    const held: FrameRequestCallback[] = []
    window.requestAnimationFrame = (callback) => held.push(callback)
    return held
  })
  await field.press("o")
  await field.press("ArrowDown")
  await field.press("Tab")
  await field.press(">")
  await frames.evaluate((held) => held.splice(0).forEach((callback) => callback(0)))
  await field.press("2")
  assert.equal(await field.inputValue(), "node_load1>2")
})

test("a past decision shows its changes, what was seen and said, and what would be decided today", async (t) => {
  const { page } = await visit(t, "/history")
  await page.getByRole("link", { name: "site: update v1.1 -> v1.2" }).click()
  await page.getByText('~ roles.site.version "v1.1" "v1.2"').waitFor()
  await page.getByText('+ roles.site.title "new"').waitFor()
  await page.getByRole("button", { name: "Input" }).click()
  await page.getByRole("row", { name: "site.web.scale 215" }).waitFor()
  await page.getByRole("button", { name: "Log" }).click()
  await page.getByText("site: 6 wanted, 6 kept").waitFor()
  await page.getByRole("button", { name: "Replay with the current scheduler" }).click()
  await page.getByText("The current scheduler decides the same.").waitFor()
})

test("why an instance is not running is told node by node", async (t) => {
  const { page, world } = await visit(t, "/role?name=site")
  world.unplaced["site"] = { web: 2 }
  await page.getByText("Why 2 of web cannot be placed").click()
  await page.getByText("node1: no room: memory").waitFor()
  await page.getByRole("button", { name: "Explain placement" }).click()
  await page.getByText("here because: fewest of this daemon").first().waitFor()
})

test("each button of the playground does what it says, and its steps appear", async (t) => {
  const { page } = await visit(t, "/playground")
  const happened = page.getByRole("log")
  for (const [button, last] of [
    ["More load", "site grows to meet it"],
    ["Less load", "half the load"],
    ["Ship version 2", "the first worker of v1.3 serves"],
    ["Ship a broken version", "v1.2 never stopped serving"],
    ["Kill a process", "it serves again"],
    ["Kill the leader's verwalter", "another node leads"],
    ["Kill a node", "no load balancer asks node3 any more"],
    ["Cut the network in two", "the network is cut"],
    ["Bring everything back", "all nodes know each other again"],
  ] as const) {
    await page.getByRole("button", { name: button }).click()
    await happened.getByText(last).first().waitFor()
  }
})

test("what happens in the playground is shown within three seconds, by the page's own clock", async (t) => {
  const { page, server } = await visit(t, "/playground")
  await page.clock.install()
  await page.reload()
  const requests: Request[] = []
  page.on("request", (request) => requests.push(request))
  await page.waitForRequest("**/playground/state")
  await page.getByText("requests a second").first().waitFor()
  await page.clock.pauseAt(Date.now() + 60_000)
  await fetch(`${server.url}/playground/actions/kill-node`, { method: "POST" })
  for (let passed = 0; passed < 3000; passed += 100) {
    // Responses take real time, and the next poll is planned only after one.
    await Promise.all(requests.splice(0).map((request) => request.response()))
    await page.clock.runFor(100)
  }
  await page.getByRole("log").getByText("node3 has no power").waitFor()
  await page.getByText("no power", { exact: true }).waitFor()
})
