/** The web UI of a cluster without verwalter: AGENTS="URL ..." HOSTILE=text of a process LAST=pid of the last agent */
import assert from "node:assert/strict"
import { test } from "node:test"
import { accessible, DEADLINE_MS, launched, listen } from "./browser.ts"

const { AGENTS = "", HOSTILE = "", LAST = "" } = process.env

test("each node shows itself and the others, hostile names as text, and a stopped one as silent", async (t) => {
  const agents = AGENTS.split(" ")
  assert.ok(agents.length === 3 && HOSTILE !== "" && Number(LAST) > 1, "the variables are not set")
  const page = await (await launched()).newPage()
  t.after(() => page.close())
  page.setDefaultTimeout(DEADLINE_MS)
  const problems = listen(page)

  for (const [i, address] of agents.entries()) {
    await page.goto(address)
    await page.getByRole("heading", { name: `node-${i + 1}`, level: 1 }).waitFor()
    assert.deepEqual(await page.getByRole("navigation").getByRole("link").allTextContents(), ["Node", "Explore"])
    for (const name of ["node-1", "node-2", "node-3"]) {
      const tile = page.getByRole("article").filter({ has: page.getByRole("link", { name }) })
      await tile.getByText("%").nth(1).waitFor() // cpu and memory
    }
    await page
      .getByRole("figure")
      .filter({ hasText: "CPU" })
      .getByText(/^user \d/)
      .waitFor()
    await page
      .getByRole("figure")
      .filter({ hasText: "Memory" })
      .getByText(/^in use \d/)
      .waitFor()
    await page.getByRole("searchbox", { name: "Search processes" }).fill(HOSTILE)
    await page.getByRole("table", { name: "Processes" }).getByText(HOSTILE).first().waitFor()
    assert.equal(await page.locator('img[src="x"]').count(), 0)
    assert.doesNotMatch(await page.locator("body").innerText(), /verwalter|leader|role|instance|nothing runs/i)
    await accessible(page)
    await page.getByRole("link", { name: "Explore" }).click()
    await page.getByRole("link", { name: "Busy cores of each node" }).click()
    await page.getByText("3 series").waitFor()
  }

  await page.goto(agents[0]!)
  await page.getByRole("link", { name: "node-2" }).click()
  await page.getByRole("heading", { name: "node-2", level: 1 }).waitFor()
  await page.getByRole("table", { name: "Processes" }).locator("tbody tr").nth(3).waitFor()
  assert.deepEqual(problems, [])

  process.kill(Number(LAST), "SIGKILL")
  await page.getByText("node-3 is down.").waitFor()
  assert.deepEqual(problems, [])
})
