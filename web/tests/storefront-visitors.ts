/**
 * Visits examples/storefront while it is updated: node storefront-visitors.ts URL... -> JSON
 *
 * Its input has the line `before` ahead of each update, and `after VERSION` once the new release serves.
 * It prints `done` after each line, and the report at the end of the input. Tabs use the URLs in turn and share no cache.
 */
import { createInterface } from "node:readline"
import { setTimeout as sleep } from "node:timers/promises"
import { errors, type Locator, type Page } from "playwright-core"
import { DEADLINE_MS, launched } from "./browser.ts"

const PAUSE_MS = 1000 // between two new visitors, and between two questions
const SHOP = "main[data-version]"
const PIXEL = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
const PHOTO = { name: "photo.png", mimeType: "image/png", buffer: Buffer.from(PIXEL, "base64") }

const urls = process.argv.slice(2)
const browser = await launched()
const report = {
  requests: 0,
  tabs: 0,
  answers: 0,
  uploads: 0,
  failed_requests: [] as string[],
  error_pages: [] as string[],
  cut_answers: [] as string[],
  replaced_scripts: [] as [version: number, path: string][],
}

class Tab {
  private page: Page
  private url = urls[report.tabs++ % urls.length]!
  private version = 0
  private hasFailedRequest = false
  private isUsable = true
  private scripts: string[] = []

  private constructor(page: Page) {
    this.page = page
    page.setDefaultTimeout(DEADLINE_MS)
    page.on("request", () => report.requests++)
    page.on("requestfailed", (request) => {
      const error = request.failure()?.errorText
      const status = request.existingResponse()?.status()
      if (status !== undefined && status >= 400) return // counted below
      // Chromium also reports a stream that the page has let go of. A broken connection has another error.
      if (status === 200 && error === "net::ERR_ABORTED") return
      this.requestFailed(`${request.method()} ${request.url()}: ${error}`)
    })
    page.on("response", (response) => {
      const request = response.request()
      if (response.status() >= 400)
        this.requestFailed(`${request.method()} ${request.url()}: status ${response.status()}`)
      else if (request.resourceType() === "script") this.scripts.push(new URL(request.url()).pathname)
    })
  }

  static async open(): Promise<Tab> {
    const tab = new Tab(await browser.newPage())
    await tab.load()
    return tab
  }

  async close(): Promise<void> {
    await this.page.removeAllListeners(undefined, { behavior: "ignoreErrors" })
    await this.page.close()
  }

  /** Clicks the button whose script the page has not loaded yet. `current` is the version that new visitors get. */
  showSizes(current = this.version): Promise<void> {
    return this.use(async () => {
      this.scripts = []
      await this.page.getByRole("button", { name: "Show the sizes" }).click()
      if (!(await this.shows(this.page.getByText(`Sizes of version ${this.version}:`)))) return
      if (this.version === current) return
      for (const path of this.scripts) report.replaced_scripts.push([this.version, path])
    })
  }

  ask(): Promise<void> {
    return this.use(async () => {
      await this.page.getByRole("button", { name: "How do I wash it?" }).click()
      const output = this.page.locator("output[aria-busy=false]:not(:empty)")
      if (!(await this.shows(output))) return
      const answer = (await output.innerText()).trim()
      if (answer === "(failed)") return // it never began, and counts as a failed request
      report.answers++
      if (!answer.endsWith("dry it flat.")) report.cut_answers.push(this.describe(answer))
    })
  }

  upload(): Promise<void> {
    return this.use(async () => {
      await this.page.getByLabel("Your photo").setInputFiles(PHOTO)
      await this.page.getByRole("button", { name: "Upload", exact: true }).click()
      if (!(await this.shows(this.page.getByAltText("Your upload")))) return
      report.uploads++
      await this.page.waitForFunction(() => document.images[0]?.complete)
    })
  }

  private async load(): Promise<void> {
    const response = await this.page.goto(this.url).catch(() => null)
    if (!response?.ok()) return this.showedError(`status ${response?.status() ?? "none"}`)
    this.isUsable = !this.hasFailedRequest // without its scripts, no button works
    await this.use(async () => {
      const shop = this.page.locator(SHOP)
      if (await this.shows(shop)) this.version = Number(await shop.getAttribute("data-version"))
    })
  }

  /** Runs an action unless the page is broken. One that never ends counts as a failed request. */
  private async use(action: () => Promise<void>): Promise<void> {
    if (!this.isUsable) return
    try {
      await action()
    } catch (error) {
      if (!(error instanceof errors.TimeoutError)) throw error
      this.isUsable = false
      this.requestFailed(error.message)
    }
  }

  /** Waits for an element, and returns false if an error page replaces the shop instead. */
  private async shows(element: Locator): Promise<boolean> {
    const errorPage = this.page.locator(`body:not(:has(${SHOP}))`)
    await element.or(errorPage).waitFor({ state: "attached" })
    if ((await errorPage.count()) > 0) this.showedError(await errorPage.innerText())
    return this.isUsable
  }

  private requestFailed(what: string): void {
    this.hasFailedRequest = true
    report.failed_requests.push(this.describe(what))
  }

  private showedError(what: string): void {
    this.isUsable = false
    report.error_pages.push(this.describe(what))
  }

  private describe(what: string): string {
    return `${new Date().toISOString()}, ${this.url}, version ${this.version || "unknown"}: ${what}`
  }
}

/** Repeats an action, with pauses. Returns a function that stops this and awaits the last action. */
function repeat(action: () => Promise<void>): () => Promise<void> {
  let isStopped = false
  const loop = (async () => {
    while (!isStopped) {
      await action()
      await sleep(PAUSE_MS)
    }
  })()
  return () => {
    isStopped = true
    return loop
  }
}

async function visitBriefly(): Promise<void> {
  const tab = await Tab.open()
  await tab.showSizes()
  await tab.upload()
  await tab.close()
}

/** Opens a tab that asks questions throughout an update. Returns what it does afterwards. */
async function keepAsking(): Promise<(current: number) => Promise<void>> {
  const tab = await Tab.open()
  const stopAsking = repeat(() => tab.ask())
  return async (current) => {
    await stopAsking()
    await tab.showSizes(current)
    await tab.upload()
    await tab.close()
  }
}

const stopNewVisitors = repeat(visitBriefly)
const forgotten: Tab[] = [] // one of each release, untouched until the last update is over
let afterUpdate: ((current: number) => Promise<void>) | undefined
let current = 0
for await (const line of createInterface({ input: process.stdin })) {
  if (line === "before") {
    forgotten.push(await Tab.open())
    afterUpdate = await keepAsking()
  } else {
    current = Number(line.replace("after ", ""))
    await afterUpdate?.(current)
  }
  console.log("done")
}
await stopNewVisitors()
await Promise.all(forgotten.map((tab) => tab.ask()))
for (const tab of forgotten) {
  await tab.showSizes(current)
  await tab.upload()
}
console.log(JSON.stringify(report))
await browser.close()
