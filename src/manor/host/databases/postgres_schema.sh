#!/bin/sh -e
# Describes the schema of each database, and the rows of the tables whose names match $1.
# schema.py reads the lines that start with `has-`.
# Exits with 75 while a schema is being changed, or a client at one of the addresses in $2 writes or runs a long query.
# Partitions and temporary tables are left out, because they come and go without a migration.
. ./postgres_login.sh
export PGCONNECT_TIMEOUT=3 PGOPTIONS='-c lock_timeout=2s -c statement_timeout=5s'
command -v psql >/dev/null || unavailable
# A statement may follow a comment, or another statement.
is_busy=$(sql -d template1 -v start='(^|[;\n]|[*]/)\s*' -v starting="$2" <<'SQL'
select exists (
    select from pg_stat_activity
    where pid <> pg_backend_pid() and (
        state <> 'idle' and query ~* (:'start' || '(alter|create|drop)\s+(?!temp)')
        or host(client_addr) = any(string_to_array(:'starting', ',')) and (
            backend_xid is not null
            or state = 'active' and query_start < now() - interval '1s'
            or query ~* (:'start' || '(insert|update|delete|alter|create|drop)')
                and state_change > now() - interval '4s'
        )
    )
)
SQL
) || unavailable
[ "$is_busy" = f ] || exit 75
names=$(sql -d template1 -c 'select datname from pg_database where datallowconn and not datistemplate' </dev/null)
printf '%s\n' "$names" | while IFS= read -r name; do
    PGDATABASE=$name sql -v migrations="$1" <<'SQL' || exit 1
with spaces as (
    select oid, nspname from pg_namespace where nspname !~ '^(pg_|information_schema$|_timescaledb_)'
), relations as (
    select class.oid, relkind, format('%I.%I', nspname, relname) as name
    from pg_class as class join spaces on spaces.oid = relnamespace
    where not relispartition
)
select current_database(), md5(item) from (
    select concat_ws(' ', name, relkind) from relations where relkind not in ('i', 'I')
    union all
    select concat_ws(
        ' ', name, attname, format_type(atttypid, atttypmod), attnotnull, attidentity, pg_get_expr(adbin, adrelid)
    )
    from relations join pg_attribute on attrelid = relations.oid
    left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
    where attnum > 0 and not attisdropped and relkind not in ('i', 'I')
    union all
    select concat_ws(' ', name, conname, pg_get_constraintdef(rule.oid))
    from relations join pg_constraint as rule on conrelid = relations.oid
    union all
    select pg_get_indexdef(indexrelid) from relations join pg_index on indrelid = relations.oid
    union all
    select concat_ws(' ', name, pg_get_viewdef(oid)) from relations where relkind in ('v', 'm')
    union all
    select pg_get_triggerdef(hook.oid)
    from relations join pg_trigger as hook on tgrelid = relations.oid where not tgisinternal
    union all
    select concat_ws(' ', schemaname, tablename, policyname, cmd, roles, qual, with_check) from pg_policies
    union all
    select concat_ws(' ', routine.oid::regprocedure, prorettype::regtype, prosrc)
    from pg_proc as routine join spaces on spaces.oid = pronamespace
    union all
    select concat_ws(' ', enumtypid::regtype, enumlabel) from pg_enum
    union all
    select concat_ws(' ', extname, extversion) from pg_extension
) as items (item);
select 'has-tables ' || current_database()
from pg_class as class join pg_namespace as space on space.oid = relnamespace
where relkind = 'r' and nspname !~ '^(pg_|information_schema$)' and not exists (
    select from pg_depend where (classid, objid, deptype) = ('pg_class'::regclass, class.oid, 'e')
)
limit 1;
select format(
    'select current_database(), %L, count(*), sum(hashtext(migration::text)) from %I.%I as migration',
    schemaname || '.' || tablename, schemaname, tablename
), format('select %L from %I.%I limit 1', 'has-ledger ' || current_database(), schemaname, tablename)
from pg_tables
where lower(tablename) ~ :'migrations' and schemaname !~ '^pg_'
\gexec
SQL
done
