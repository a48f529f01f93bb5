#!/bin/sh -e
# Loads the dump on standard input. $1 is its form: `archive`, `archive-as-sql`, `cluster` or `sql`.
. ./postgres_login.sh
export PGDATABASE="$database"
if [ "$1" = cluster ]; then PGDATABASE=postgres; fi
if [ "$1" = archive ]; then exec pg_restore --no-password --exit-on-error -d ''; fi
if [ "$1" = archive-as-sql ]; then
    { pg_restore --file=- || kill $$; } | psql -Xqw --echo-errors
    exit
fi
exec psql -Xqw --echo-errors
