// Approves the uploaded photos, where a real shop would check them. On SIGTERM it finishes its round and exits.
import { setTimeout as sleep } from "node:timers/promises"
import { db } from "./lib/db.js"

let isStopping = false
process.on("SIGTERM", () => {
  isStopping = true
})

while (!isStopping) {
  const { rows } = await db.query("update photos set approved_at = now() where approved_at is null returning name")
  for (const { name } of rows) console.log(`approved ${name}`)
  await sleep(1000)
}
await db.end()
console.log("stopped cleanly")
