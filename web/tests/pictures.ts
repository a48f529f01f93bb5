/** Takes the documentation's screenshots from a freshly started demo: node pictures.ts http://127.0.0.1:8080 */
import { join } from "node:path"
import type { Page } from "playwright-core"
import { launched } from "./browser.ts"

const [address] = process.argv.slice(2)
if (address === undefined) throw new Error("the address of a running demo is missing: `manor demo` prints it")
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
for (const [name, path, shows, height, first] of PICTURES) {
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
await browser.close()
