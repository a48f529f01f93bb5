#!/bin/sh -e
# Prints a line of JSON for each table of each database. A partition counts as part of its table.
# Every write gives a row the id of its transaction, `xmin`, so the sum of those is the table's stamp.
. ./postgres_login.sh
export PGCLIENTENCODING=UTF8 PGOPTIONS='-c statement_timeout=0 -c row_security=off'
command -v psql >/dev/null || unavailable
names=$(sql -d template1 -c 'select datname from pg_database where datallowconn and not datistemplate' </dev/null)
printf '%s\n' "$names" | while IFS= read -r name; do
    PGDATABASE=$name sql <<'SQL' || exit 1
select format(
    $$select (%L::jsonb || jsonb_build_object('stamp', concat_ws(' ', %L, count(*), sum(xmin::text::int8))))::text
    from %s$$,
    jsonb_build_object(
        'database', current_database(),
        'name', case nspname when 'public' then relname::text else nspname || '.' || relname end,
        'source', source,
        'is_unlogged', relpersistence = 'u',
        'columns', coalesce(names, '{}'),
        'column_ids', coalesce(ids, '{}'),
        'key', array(
            select attname from pg_index join pg_attribute on attrelid = indrelid and attnum = any(indkey)
            where indrelid = class.oid and indisprimary order by attnum
        ),
        'lock_ids', array(
            with recursive parts (id) as (
                select class.oid
                union all
                select inhrelid from pg_inherits join parts on inhparent = id where relkind = 'p'
            )
            select base.oid || '.' || id from parts, pg_database as base where datname = current_database()
        )
    ),
    class.oid,
    source
)
from pg_class as class
join pg_namespace as space on space.oid = relnamespace,
lateral format('%s %I.%I', case relkind when 'r' then 'only' end, nspname, relname) as source,
lateral (
    select array_agg(attname order by attnum), array_agg(concat_ws(' ', attnum, atttypid, attname) order by attnum)
    from pg_attribute where attrelid = class.oid and attnum > 0 and not attisdropped
) as columns (names, ids)
where relkind in ('r', 'p') and not relispartition and nspname !~ '^(pg_|information_schema$)'
order by nspname, relname
\gexec
SQL
done
