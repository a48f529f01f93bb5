#!/bin/sh -e
# Removes what the image's init scripts have created, which a dump would collide with. $1 says which databases to drop,
# and $2 which of those to create again, empty: `all`, `ordinary` (no templates), `default` (POSTGRES_DB) or `none`.
# No dump creates `postgres` and `template1`, so they always come back.
. ./postgres_login.sh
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
