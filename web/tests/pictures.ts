/** Takes the documentation's screenshots: node pictures.ts [URL]. All but the project's need a fresh demo's URL. */
import { join } from "node:path"
import type { Page } from "playwright-core"
import { MockServer } from "../dev/server.ts"
import { World } from "../dev/world.ts"
import { launched } from "./browser.ts"

const [address] = process.argv.slice(2)
const FOLDER = join(import.meta.dirname, "../../docs/pictures")
const GRAPHS_MS = 3000 // then they have something to show
const MINUTE_MS = 60_000 // of requests that the playground shows

const PICTURES: [name: string, path: string, shows: string, height: number, first?: (page: Page) => Promise<void>][] = [
  ["cluster", "/", "led by", 620],
  ["role", "/role?name=site", "Request rate", 1060],
  ["playground", "/playground", "requests a second", 860, killNode],
]

/** What the page is for: a machine is dead, and visitors get their answers. */
async function killNode(page: Page): Promise<void> {
  await page.waitForTimeout(MINUTE_MS)
  await page.getByRole("button", { name: "Kill a node" }).click()
  await page.getByText("no power", { exact: true }).waitFor()
  await page.waitForTimeout(3 * GRAPHS_MS)
}

const browser = await launched()
for (const [name, path, shows, height, first] of address === undefined ? [] : PICTURES) {
  const looks = ["light", "dark"] as const
  const pages = await Promise.all(
    looks.map((colorScheme) => browser.newPage({ colorScheme, viewport: { width: 1200, height } })),
  )
  for (const page of pages) {
    await page.goto(address + path)
    await page.getByText(shows).first().waitFor()
  }
  await pages[0]!.waitForTimeout(GRAPHS_MS)
  await first?.(pages[0]!)
  for (const [i, page] of pages.entries()) {
    await page.screenshot({ path: join(FOLDER, `${name}${looks[i] === "dark" ? "-dark" : ""}.png`) })
    await page.close()
  }
}

// The demo runs no Compose project, so this one comes from the simulated cluster.
const mock = await new MockServer({ world: new World({ project: true }), playground: false }).start()
for (const colorScheme of ["light", "dark"] as const) {
  const page = await browser.newPage({ colorScheme, viewport: { width: 1200, height: 1500 } })
  await page.goto(`${mock.url}/project?name=shop&span=24+h`)
  await page.getByRole("list", { name: "Periods with errors" }).getByText("v2.1", { exact: true }).waitFor()
  await page.screenshot({ path: join(FOLDER, `project${colorScheme === "dark" ? "-dark" : ""}.png`) })
  await page.close()
}
await mock.stop()
await browser.close()
