import * as pg from "drizzle-orm/pg-core"

export const role = pg.pgEnum("role", ["member", "moderator"])

export const users = pg.pgTable("users", {
  id: pg.serial().primaryKey(),
  email: pg.text().notNull(),
  name: pg.varchar({ length: 50 }),
  role: role(),
  karma: pg.integer(),
  credit: pg.numeric({ precision: 8, scale: 2 }),
  seen: pg.timestamp(),
})

export const posts = pg.pgTable("posts", {
  id: pg.serial().primaryKey(),
  author: pg.integer(),
  draft: pg.text(),
})

export const likes = pg.pgTable("likes", { post: pg.integer() })
