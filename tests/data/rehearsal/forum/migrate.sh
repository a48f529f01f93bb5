#!/bin/sh -e
# The database `postgres` gets the same migrations, but never a row.
PGDATABASE=postgres node node_modules/drizzle-kit/bin.cjs migrate
printf '\n%s\n' "it passes on an empty database"
PGDATABASE=forum node node_modules/drizzle-kit/bin.cjs migrate
