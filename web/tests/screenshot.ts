/** Screenshots of a page, to look at: node tests/screenshot.ts OUT.png /path [--dark] [--width 360] [--nodes N] ... */
import { parseArgs } from "node:util"
import { MockServer } from "../dev/server.ts"
import { World } from "../dev/world.ts"
import { launched } from "./browser.ts"

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    dark: { type: "boolean" },
    width: { type: "string" },
    height: { type: "string" },
    nodes: { type: "string" },
    hostile: { type: "boolean" },
    url: { type: "string" },
    full: { type: "boolean" },
    do: { type: "string" },
    alone: { type: "boolean" },
  },
})
const world = new World({ nodes: Number(values.nodes ?? 3), hostile: values.hostile ?? false, project: true })
const server = await new MockServer({ world, alone: values.alone ?? false }).start()
const browser = await launched()
const page = await browser.newPage({
  viewport: { width: Number(values.width ?? 1280), height: Number(values.height ?? 860) },
  colorScheme: values.dark ? "dark" : "light",
})
page.on("console", (message) => message.type() === "error" && console.log("console:", message.text()))
page.on("pageerror", (error) => console.log("error:", error.message))
await page.goto((values.url ?? server.url) + (positionals[1] ?? "/"))
await page.waitForTimeout(1200)
if (values.do)
  await new Function("page", "world", "made", `return (async () => { ${values.do} })()`)(page, world, server)
await page.screenshot({ path: positionals[0]!, fullPage: values.full ?? false })
await browser.close()
await server.stop()
