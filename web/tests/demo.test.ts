/** The web UI on the demo's real nodes: DEMO=http://127.0.0.1:8080 */
import assert from "node:assert/strict"
import { test, type TestContext } from "node:test"
import type { Page } from "playwright-core"
import type { Playground, PlaygroundEvent } from "../src/api/playground.ts"
import { accessible, launched, listen } from "./browser.ts"

const DEMO = process.env["DEMO"] ?? ""
const DONE_WITHIN_MS = 300_000

async function open(t: TestContext, path: string): Promise<Page> {
  const page = await (await launched()).newPage({ reducedMotion: "reduce" })
  page.setDefaultTimeout(DONE_WITHIN_MS)
  const problems = listen(page)
  t.after(async () => {
    await page.close()
    assert.deepEqual(problems, [], "the browser complained")
  })
  await page.goto(DEMO + path)
  return page
}

async function ask<T>(path: string): Promise<T> {
  return (await fetch(DEMO + path)).json() as Promise<T>
}

test("every page shows the living cluster, to everybody", async (t) => {
  const page = await open(t, "/")
  await page.getByText("led by").waitFor() // the headline also depends on this machine's load
  await accessible(page)
  await page.getByRole("link", { name: "site", exact: true }).click()
  await page.getByRole("table").getByText("ready").first().waitFor()
  await page.getByRole("log").locator("time").first().waitFor()
  await page.getByRole("button", { name: "Explain placement" }).click()
  await page.getByText("here because:").first().waitFor()
  await page.locator(".graph canvas").nth(5).waitFor() // each of the role's queries finds data
  await page.getByRole("table", { name: "Jobs" }).getByText("succeeded").first().waitFor()
  await accessible(page)
  await page.getByRole("table").getByRole("link").first().click()
  await page.getByRole("table", { name: "Processes" }).getByText("systemd").first().waitFor()
  await page.locator(".graph canvas").nth(3).waitFor()
  await accessible(page)
  await page.getByRole("link", { name: "Explore" }).click()
  await page.getByRole("link", { name: "The five busiest processes" }).click()
  await page.getByText("5 series").waitFor()
  await accessible(page)
  await page.getByRole("link", { name: "History" }).click()
  await page.getByRole("button", { name: "Replay with the current scheduler" }).click()
  await page.getByText("The current scheduler decides the same.").waitFor()
  await accessible(page)
  await page.getByRole("link", { name: "Logs" }).click()
  await page.getByRole("log").locator("time").first().waitFor()
  await accessible(page)
  await page.getByRole("link", { name: "Playground" }).click()
  await page.getByText("requests a second").first().waitFor()
  await accessible(page)
})

test("a node is drained, and activated again", async (t) => {
  const { nodes } = await ask<Playground>("/playground/state")
  const page = await open(t, `/node?name=${nodes.at(-1)!.name}`)
  await page.getByRole("button", { name: "Drain" }).click()
  await page.getByRole("dialog").getByRole("button", { name: "Drain" }).click()
  await page.getByText(/^drain(ing|ed)$/).waitFor()
  await page.getByRole("button", { name: "Activate" }).click()
  await page.getByRole("dialog").getByRole("button", { name: "Activate" }).click()
  await page.getByRole("button", { name: "Drain" }).waitFor()
})

test("each button of the playground does what it says, and the page shows it", async (t) => {
  const page = await open(t, "/playground")
  await page.getByText("requests a second").first().waitFor()
  const pressed = new Set<string>()
  for (let next = await possible(pressed); next !== undefined; next = await possible(pressed)) {
    pressed.add(next.name)
    const answered = page.waitForResponse((response) => response.url().endsWith(`/playground/actions/${next.name}`))
    await page.getByRole("button", { name: next.title }).click()
    const { event: first } = (await (await answered).json()) as { event: number }
    const { events } = await ask<{ events: PlaygroundEvent[] }>(`/playground/events?after=${first - 1}`)
    await page.getByRole("log").getByText(events[0]!.text).first().waitFor()
    const last = await ended(next.name, first)
    assert.equal(last.state, "done", `${next.title}: ${last.text}`)
    await page.getByRole("log").getByText(last.text).first().waitFor()
  }
  await accessible(page) // with all that has happened
})

/** A button that was not pressed yet, once there is one that can be; undefined when all were. */
async function possible(pressed: Set<string>): Promise<Playground["actions"][number] | undefined> {
  for (const until = Date.now() + DONE_WITHIN_MS; ;) {
    const { actions } = await ask<Playground>("/playground/state")
    const left = actions.filter((one) => !pressed.has(one.name))
    const next = left.find((one) => one.possible && !one.running)
    if (next !== undefined || left.length === 0) return next
    assert.ok(
      Date.now() < until,
      `never became possible: ${left.map((one) => `${one.name}, ${one.why_not}`).join("; ")}`,
    )
    await new Promise((done) => setTimeout(done, 500))
  }
}

/** The event that tells how it ended; the demo itself gives a step up that takes too long. */
async function ended(action: string, first: number): Promise<PlaygroundEvent> {
  for (;;) {
    const { events } = await ask<{ events: PlaygroundEvent[] }>(`/playground/events?after=${first - 1}`)
    const last = events.find((event) => event.action === action && event.state !== "running")
    if (last !== undefined) return last
    await new Promise((done) => setTimeout(done, 200))
  }
}
