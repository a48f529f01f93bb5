"""Shell scripts that dump, load and check PostgreSQL in its container, with the image's own programs."""

from __future__ import annotations

from typing import Final

from manor.backup.script_prelude import PRELUDE

# Bitnami's variables start with POSTGRESQL_ or POSTGRES_. Its user is no superuser; `postgres` has its own password.
_LOGIN: Final = rf"""{PRELUDE}
user=$(setting POSTGRES_USER POSTGRESQL_USERNAME POSTGRESQL_USER POSTGRES_USERNAME)
password=$(setting POSTGRES_PASSWORD POSTGRESQL_PASSWORD PGPASSWORD)
database=$(setting POSTGRES_DB POSTGRESQL_DATABASE POSTGRES_DATABASE)
admin_password=$(setting POSTGRESQL_POSTGRES_PASSWORD POSTGRES_POSTGRES_PASSWORD)
port=$(setting PGPORT POSTGRESQL_PORT_NUMBER)
: "${{user:=postgres}}" "${{database:=$user}}"
export PGUSER="$user" PGPASSWORD="$password" LC_ALL=C
if [ "$user" != postgres ] && [ -n "$admin_password" ]; then PGUSER=postgres PGPASSWORD=$admin_password; fi
if [ -n "$port" ]; then export PGPORT="$port"; fi
sql() {{ psql -XqAtw -v ON_ERROR_STOP=1 "$@"; }}
holds() {{ [ "$(sql -d template1 -c "select $1" </dev/null)" = t ]; }}
is_superuser() {{ holds "current_setting('is_superuser')::bool"; }}
"""
PING: Final = _LOGIN + "! command -v pg_isready || pg_isready || [ $? != 1 ]"
DUMP: Final = _LOGIN + "exec pg_dumpall --no-password"

# Remove what the image's init scripts have created, which a dump would collide with. $1 says which databases to drop,
# and $2 which of those to create again, empty: `all`, `ordinary` (no templates), `default` (POSTGRES_DB) or `none`.
# No dump creates `postgres` and `template1`, so they always come back.
EMPTY: Final = rf"""{_LOGIN}
holds 'rolsuper or rolcreatedb from pg_roles where rolname = current_user' || unavailable
sql -d template1 -c 'create database manor_restore template template0'
sql -d manor_restore -v name="$database" -v dropped="$1" -v created="$2" <<'SQL'
select
    format('alter database %I is_template false', datname),
    format('drop database %I %s', datname, case when version >= 130000 then '(force)' end),
    case when :'created' = any(kinds) or datname in ('postgres', 'template1') then format(
        'create database %I template template0 owner %I encoding %s lc_collate %L lc_ctype %L is_template %s',
        datname, pg_get_userbyid(datdba), encoding, datcollate, datctype, datistemplate::text
    ) end
from pg_database, lateral (
    select current_setting('server_version_num')::int as version, array[
        'all', case when not datistemplate then 'ordinary' end, case when datname = :'name' then 'default' end
    ] as kinds
) as facts
where :'dropped' = any(kinds) and datname not in ('template0', current_database()) and pg_has_role(datdba, 'usage')
\gexec
select format('create database %I template template0', :'name')
where :'created' = 'default' and not exists (select from pg_database where datname = :'name')
\gexec
SQL
sql -d template1 -c 'drop database manor_restore'
"""

# Errors are recognised in English. `restoring` is what timescaledb_pre_restore() sets, but the databases do not exist
# yet. A dump may turn it off for a database, which only a named role's setting overrides.
# The output says whether AFTER_LOAD is needed.
BEFORE_LOAD: Final = rf"""{_LOGIN}
is_superuser || unavailable
if holds "current_setting('lc_messages') !~ '^(C|POSIX|en)([._]|$)'"; then
    sql -d template1 -c "alter role all set lc_messages = 'C'"
    echo changed
fi
if holds "current_setting('shared_preload_libraries') ~ 'timescaledb'"; then
    for role in all current_user; do sql -d template1 -c "alter role $role set timescaledb.restoring = on"; done
    echo changed
fi
"""
LOAD: Final = rf"""{_LOGIN}
export PGDATABASE="$database"
if [ "$1" = cluster ]; then PGDATABASE=postgres; fi
if [ "$1" = archive ]; then exec pg_restore --no-password --exit-on-error -d ''; fi
exec psql -Xqw --echo-errors
"""
AFTER_LOAD: Final = rf"""{_LOGIN}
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
"""

# pg_amcheck came with version 14. Without it, a dump at least reads every row.
CHECK: Final = rf"""{_LOGIN}
is_superuser || unavailable
has_extension() {{ holds "not pg_is_in_recovery() from pg_available_extensions where name = 'amcheck'"; }}
if command -v pg_amcheck >/dev/null && has_extension; then
    echo pg_amcheck
    export PGOPTIONS='-c statement_timeout=0 -c default_transaction_read_only=off'
    exec pg_amcheck --no-password --all --install-missing --heapallindexed
fi
command -v pg_dumpall >/dev/null || unavailable
echo pg_dumpall
exec pg_dumpall --no-password >/dev/null
"""
