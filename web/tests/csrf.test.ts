/** Cross-site request forgery against real agents: AGENTS="URL URL" */
import assert from "node:assert/strict"
import { test } from "node:test"
import { visit } from "./browser.ts"

const POSTS = [
  ["/v1/join", { address: "127.0.0.1:9" }],
  ["/v1/action", { role: "site", action: "restart" }],
  ["/v1/render", {}],
  ["/v1/login", { token: "stolen.secret" }],
] as const

for (const agent of (process.env["AGENTS"] ?? "").split(" ")) {
  test(`${agent} refuses what a page of another site posts`, async (t) => {
    assert.notEqual(agent, "", "no agents were named")
    const { page, expected } = await visit(t, "/", {}, {}, { bypassCSP: true }) // an evil site has no such policy
    expected.push(/./) // the browser reports each refusal
    const answered: [string, number][] = []
    page.on("response", (response) => {
      if (response.url().startsWith(agent)) answered.push([response.request().method(), response.status()])
    })
    for (const [path, document] of POSTS) {
      for (const type of ["application/json", "text/plain", "application/x-www-form-urlencoded"]) {
        await page.evaluate(
          async ([url, body, type]) => {
            const options = {
              method: "POST",
              body: body!,
              headers: { "Content-Type": type! },
              credentials: "include",
            } as const
            await fetch(url!, options).catch(() => {}) // with a CORS preflight
            await fetch(url!, { ...options, mode: "no-cors" }).catch(() => {}) // without one
          },
          [agent + path, JSON.stringify(document), type],
        )
      }
    }
    await page.evaluate((url) => {
      document.body.innerHTML = `<form method="post" enctype="text/plain"><input name='{"address":"127.0.0.1:9","x":"' value='"}'></form>`
      const form = document.forms[0]!
      form.action = `${url}/v1/join`
      form.submit()
    }, agent)
    await page.waitForURL(`${agent}/**`)
    const posts = answered.filter(([method]) => method === "POST")
    assert.ok(posts.length >= 2 * POSTS.length, `only ${posts.length} posts reached the agent`)
    assert.deepEqual(
      posts.filter(([, status]) => status < 400),
      [],
    )
    assert.ok(
      posts.some(([, status]) => status === 403),
      "none was refused for where it came from",
    )
  })
}
