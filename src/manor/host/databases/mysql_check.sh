#!/bin/sh -e
# Prints the name of the check, then what is corrupt.
# mysqlcheck is missing from MySQL's image, and calls an outdated view corrupt. An unreadable table has no engine.
. ./mysql_login.sh
can_log_in || unavailable
echo CHECK TABLE
statements=$(sql --default-character-set=utf8mb4 -NBr <<'SQL'
select concat('check table `', replace(table_schema, '`', '``'), '`.`', replace(table_name, '`', '``'), '`;')
from information_schema.tables
where table_type in ('BASE TABLE', 'SYSTEM VERSIONED') and coalesce(engine, 'InnoDB') in ('InnoDB', 'MyISAM', 'Aria')
SQL
)
results=$(printf '%s\n' "$statements" | sql --default-character-set=utf8mb4 -NB)
! printf '%s\n' "$results" | grep -i "$(printf '\tcheck\terror\t')" # a tab in a name is escaped
