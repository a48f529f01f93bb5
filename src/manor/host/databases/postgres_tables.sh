#!/bin/sh -e
# Prints a line of JSON for each table of each database. A partition counts as part of its table.
# Of the system's tables, only that with the large objects has users' data.
# Every write gives a row the id of its transaction, `xmin`, so a row that is older than all running transactions is
# untouched. Such ids mean nothing in another server or table, so the stamp names both.
. ./postgres_login.sh
export PGCLIENTENCODING=UTF8 PGOPTIONS='-c statement_timeout=0 -c row_security=off'
command -v psql >/dev/null || unavailable
names=$(sql -d template1 -c 'select datname from pg_database where datallowconn and not datistemplate' </dev/null)
printf '%s\n' "$names" | while IFS= read -r name; do
    PGDATABASE=$name sql <<'SQL' || exit 1
select jsonb_build_object(
    'database', current_database(),
    'name', case when nspname in ('public', 'pg_catalog') then relname::text else nspname || '.' || relname end,
    'source', source,
    'is_unlogged', relpersistence = 'u',
    'columns', coalesce(names, '{}'),
    'column_ids', coalesce(ids, '{}'),
    'key', array(
        select attname from pg_index join pg_attribute on attrelid = indrelid and attnum = any(indkey)
        where indrelid = class.oid and indisprimary order by attnum
    ),
    'lock_ids', part_ids,
    'stamp', concat(extract(epoch from pg_postmaster_start_time()), part_ids),
    'untouched', format(
        '(select count(*) from %s where age(xmin) > (select age(%L::xid))) as untouched',
        source, txid_snapshot_xmin(txid_current_snapshot()) % 4294967296
    )
)
from pg_class as class
join pg_namespace as space on space.oid = relnamespace,
lateral format('%s %I.%I', case relkind when 'r' then 'only' end, nspname, relname) as source,
lateral (
    select array_agg(attname order by attnum), array_agg(concat_ws(' ', attnum, atttypid, attname) order by attnum)
    from pg_attribute where attrelid = class.oid and attnum > 0 and not attisdropped
) as columns (names, ids),
lateral (
    with recursive parts (id) as (
        select class.oid
        union all
        select inhrelid from pg_inherits join parts on inhparent = id where relkind = 'p'
    )
    select array_agg(base.oid || '.' || id order by id)
    from parts, pg_database as base where datname = current_database()
) as parts (part_ids)
where relkind in ('r', 'p') and not relispartition and nspname !~ '^(pg_|information_schema$)'
    or relname = 'pg_largeobject' and pg_relation_size(class.oid) > 0 and has_table_privilege(class.oid, 'select')
order by nspname, relname;
SQL
done
