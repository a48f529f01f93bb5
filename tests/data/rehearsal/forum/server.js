import { createServer } from "node:http"
import { drizzle } from "drizzle-orm/node-postgres"
import { users } from "./schema.js"

const database = drizzle("postgres:///forum")

createServer(async (_, response) => {
  response.end(JSON.stringify(await database.select().from(users).limit(1)))
}).listen(3000)
