// Applies the files in migrations/ that the database has not seen, in one transaction.
import { readdir, readFile } from "node:fs/promises"
import { db } from "./lib/db.js"

const client = await db.connect()
await client.query("begin")
await client.query("create table if not exists schema_migrations (name text primary key)")
for (const name of (await readdir("migrations")).sort()) {
  const recorded = await client.query("insert into schema_migrations values ($1) on conflict do nothing", [name])
  if (recorded.rowCount === 0) continue
  console.log(`applying ${name}`)
  await client.query(await readFile(`migrations/${name}`, "utf8"))
}
await client.query("commit")
client.release()
await db.end()
