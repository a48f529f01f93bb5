#!/bin/sh -e
# Describes the schema of each database, and the rows of the tables whose names match $1.
# schema.py reads the lines that start with `has-`.
# Exits with 75 while a schema is being changed, or a client at one of the addresses in $2 writes or runs a long query.
. ./mysql_login.sh
can_log_in || unavailable
query() { sql --default-character-set=utf8mb4 -NB "$@"; }
# A statement may follow a comment, or another statement.
start='(^|[;\n]|[*]/)[[:space:]]*'
is_busy="
select count(*) from information_schema.processlist
where id <> connection_id() and (
    lower(info) regexp '$start(alter|create|drop|rename)[[:space:]]' and lower(info) not like '%temporary table%'
    or find_in_set(substring_index(host, ':', 1), '$2') and (
        lower(info) regexp '$start(insert|update|delete|replace|commit)'
        or command in ('Query', 'Execute') and time > 1
    )
);"
# The server keeps no record of a client's last statement, so look again and again while an instance is starting.
samples=$is_busy
for _ in ${2:+1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20}; do
    samples="$samples do sleep(0.03); $is_busy"
done
writers=$(printf '%s\n' "$samples" | query)
# Only a login with the PROCESS privilege sees open transactions.
[ -z "$2" ] || writers=$writers$(query 2>/dev/null <<SQL || true
select count(*) from information_schema.innodb_trx join information_schema.processlist on id = trx_mysql_thread_id
where trx_rows_modified > 0 and find_in_set(substring_index(host, ':', 1), '$2')
SQL
)
case $writers in *[1-9]*) exit 75 ;; esac
own="('mysql', 'information_schema', 'performance_schema', 'sys')"
query <<SQL
set lock_wait_timeout = 2;
select table_schema, table_name, table_type, engine from information_schema.tables where table_schema not in $own;
select table_schema, table_name, column_name, column_type, is_nullable, column_default, collation_name, extra
from information_schema.columns where table_schema not in $own;
select table_schema, table_name, index_name, seq_in_index, column_name, non_unique
from information_schema.statistics where table_schema not in $own;
select table_schema, table_name, constraint_name, constraint_type
from information_schema.table_constraints where table_schema not in $own;
select table_schema, table_name, constraint_name, column_name, referenced_table_name, referenced_column_name
from information_schema.key_column_usage where table_schema not in $own;
select table_schema, table_name, view_definition from information_schema.views where table_schema not in $own;
select routine_schema, routine_name, routine_definition
from information_schema.routines where routine_schema not in $own;
select trigger_schema, trigger_name, event_object_table, action_statement
from information_schema.triggers where trigger_schema not in $own;
select distinct concat('has-tables ', table_schema) from information_schema.tables where table_schema not in $own;
SQL
statements=$(query -r <<SQL
select concat('checksum table ', name, '; select ', quote(marker), ' from ', name, ' limit 1;') from (
    select concat('\`', replace(table_schema, '\`', '\`\`'), '\`.\`', replace(table_name, '\`', '\`\`'), '\`') as name,
        concat('has-ledger ', table_schema) as marker
    from information_schema.tables
    where table_schema not in $own and table_type = 'BASE TABLE' and lower(table_name) regexp '$1'
) as ledgers
SQL
)
printf 'set lock_wait_timeout = 2;\n%s\n' "$statements" | query
