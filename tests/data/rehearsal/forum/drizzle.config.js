export default {
  dialect: "postgresql",
  schema: "schema.js",
  out: "drizzle",
  dbCredentials: { url: `postgres:///${process.env.PGDATABASE}` },
}
