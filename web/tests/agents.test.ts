/** The web UI on the real agents of one machine: CANTAL=URL VERWALTER=URL */
import assert from "node:assert/strict"
import { test } from "node:test"
import { accessible, DEADLINE_MS, launched, listen } from "./browser.ts"

for (const [name, first] of [
  ["CANTAL", "Disk space used"],
  ["VERWALTER", "Nothing is deployed yet."],
] as const) {
  test(`${name.toLowerCase()} serves pages that show what is measured`, async (t) => {
    const address = process.env[name]
    assert.ok(address !== undefined, `${name} is not set`)
    const page = await (await launched()).newPage()
    page.setDefaultTimeout(DEADLINE_MS)
    const problems = listen(page)
    t.after(() => page.close())
    await page.goto(address)
    await page.getByText(first).waitFor()
    if (name === "VERWALTER") await page.locator(".tile a").click()
    await page.getByRole("table", { name: "Processes" }).locator("tbody tr").nth(3).waitFor()
    await page.locator(".graph canvas").nth(3).waitFor()
    await accessible(page)
    await page.goto(`${address}/explore?query=node_load1`)
    await page.getByText("1 series").waitFor()
    await page.getByRole("link", { name: "manor" }).click()
    await page.getByText(first).waitFor()
    assert.deepEqual(problems, [])
  })
}
