/** Measures the main thread's tasks while each page updates, with 100 nodes and 1,000 processes: node frames.ts [SECONDS] -> JSON */
import { MockServer } from "../dev/server.ts"
import { World } from "../dev/world.ts"
import { DEADLINE_MS, launched } from "./browser.ts"

const seconds = Number(process.argv[2] ?? 10)
const PAGES = ["/", "/node?name=node1", "/role?name=api", "/logs?role=api", "/explore?query=node_load1"]

type Traced = { name: string; ph: string; pid: number; tid: number; tdur?: number; args?: { name?: string } }

/** Milliseconds of cpu time of the page's main thread: other programs on a busy machine do not count. */
function measured(events: Traced[]): { longest: number; work: number } {
  const main = new Set(
    events.filter((one) => one.args?.name === "CrRendererMain").map((one) => `${one.pid} ${one.tid}`),
  )
  const tasks = events
    .filter((one) => one.name.endsWith("RunTask") && main.has(`${one.pid} ${one.tid}`))
    .map((one) => (one.tdur ?? 0) / 1000)
  if (tasks.length === 0) throw new Error("the browser traced no tasks")
  return { longest: Math.max(...tasks), work: tasks.reduce((sum, one) => sum + one, 0) }
}

const world = new World({ nodes: 100, processes: 1000 })
const server = await new MockServer({ world }).start()
const browser = await launched()
const found: Record<string, { longest: number; work: number; painted: number }> = {}
for (const path of PAGES) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 900 } })
  await page.goto(server.url + path)
  await page.locator("main :is(.tile, table, canvas, .output p)").first().waitFor({ timeout: DEADLINE_MS })
  if (/role/.test(path)) await page.getByText("from 100 nodes").waitFor({ timeout: DEADLINE_MS })
  await page.waitForTimeout(2000) // the first drawing is not an update
  const painted = await page.evaluate(() => performance.getEntriesByName("first-contentful-paint")[0]?.startTime ?? NaN)
  await browser.startTracing(page, { categories: ["toplevel", "disabled-by-default-toplevel"] })
  for (let i = 0; i < seconds; i++) {
    await page.waitForTimeout(1000)
    world.placed[i]!.since = Date.now() // something changes all the time
    world.problems = []
    if (i % 4 < 2) world.crashLoop()
  }
  const { longest, work } = measured(JSON.parse((await browser.stopTracing()).toString()).traceEvents)
  found[path] = { longest, work: work / seconds, painted }
  await page.close()
}
console.log(JSON.stringify(found))
await browser.close()
await server.stop()
