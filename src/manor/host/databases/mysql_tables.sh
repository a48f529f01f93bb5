#!/bin/sh -e
# Prints a line of JSON for each table of each database. The casts keep apart names that differ only in case.
. ./mysql_login.sh
can_log_in || unavailable
sql --default-character-set=utf8mb4 -NBr <<'SQL'
set sql_mode = '', group_concat_max_len = 1048576;
select concat(
    '{"database": ', json_quote(table_schema),
    ', "name": ', json_quote(table_name),
    ', "source": ', json_quote(
        concat('`', replace(table_schema, '`', '``'), '`.`', replace(table_name, '`', '``'), '`')
    ),
    ', "columns": [', group_concat(json_quote(column_name) order by ordinal_position),
    '], "key": [', ifnull(
        group_concat(if(column_key = 'PRI', json_quote(column_name), null) order by ordinal_position), ''
    ),
    ']}'
)
from information_schema.columns
where table_schema not in ('mysql', 'information_schema', 'performance_schema', 'sys')
    and (table_schema, table_name) in (
        select table_schema, table_name from information_schema.tables
        where table_type in ('BASE TABLE', 'SYSTEM VERSIONED')
    )
group by cast(table_schema as binary), cast(table_name as binary);
SQL
