import pg from "pg"

export const db = new pg.Pool({ connectionString: process.env.DATABASE_URL })

// Without a listener, a restart of the database would crash the process.
db.on("error", (error) => console.error(`lost an idle connection: ${error.message}`))
