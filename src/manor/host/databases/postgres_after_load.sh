#!/bin/sh -e
# Undoes postgres_before_load.sh.
. ./postgres_login.sh
sql -d template1 -c 'alter role all reset lc_messages'
holds "current_setting('shared_preload_libraries') ~ 'timescaledb'" || exit 0
for role in all current_user; do sql -d template1 -c "alter role $role reset timescaledb.restoring"; done
sql -d template1 -c 'select datname from pg_database where datallowconn' | while IFS= read -r PGDATABASE; do
    export PGDATABASE
    sql <<'SQL'
select format('select %s.timescaledb_post_restore()', extnamespace::regnamespace)
from pg_extension where extname = 'timescaledb'
\gexec
SQL
done
