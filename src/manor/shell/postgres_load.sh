#!/bin/sh -e
# Loads the dump on standard input. $1 is its form: `archive`, `cluster` or `sql`.
. ./postgres_login.sh
export PGDATABASE="$database"
if [ "$1" = cluster ]; then PGDATABASE=postgres; fi
if [ "$1" = archive ]; then exec pg_restore --no-password --exit-on-error -d ''; fi
exec psql -Xqw --echo-errors
