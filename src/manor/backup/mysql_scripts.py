"""Shell scripts that dump, load and check MariaDB and MySQL in their container, with the image's own programs."""

from __future__ import annotations

from typing import Final

from manor.backup.script_prelude import PRELUDE

_ROOT_LOGIN: Final = f"""{PRELUDE}
client=$(command -v mariadb || echo mysql) user=root
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
export MYSQL_PWD
sql() {{ "$client" --user="${{user:-root}}" "$@"; }}
can_log_in() {{ sql -e 'select 1' </dev/null >/dev/null 2>&1; }}
"""
_LOGIN: Final = f"""{_ROOT_LOGIN}
can_log_in || user=$(setting MARIADB_USER MYSQL_USER) MYSQL_PWD=$(setting MARIADB_PASSWORD MYSQL_PASSWORD)
"""
DUMP: Final = f"""{_ROOT_LOGIN}
exec "$(command -v mariadb-dump || echo mysqldump)" -uroot --all-databases --single-transaction --routines --events
"""
LOAD: Final = f"""{_LOGIN}
database=$(setting MARIADB_DATABASE MYSQL_DATABASE)
sql --binary-mode --max-allowed-packet=1G ${{database:+"--database=$database"}}
"""
# MariaDB's image keeps a random password for its health check in the volume, and a dump brings back the old one.
AFTER_LOAD: Final = f"""{_ROOT_LOGIN}
[ -r /var/lib/mysql/.my-healthcheck.cnf ] && can_log_in || unavailable
password=$(sed -n 's/^password=//p' /var/lib/mysql/.my-healthcheck.cnf)
{{
    echo 'flush privileges;'
    for host in localhost 127.0.0.1 ::1; do
        echo "create user if not exists healthcheck@'$host';"
        echo "alter user healthcheck@'$host' identified by '$password';"
    done
}} | sql
"""
# mysqlcheck is missing from MySQL's image, and calls an outdated view corrupt. An unreadable table has no engine.
CHECK: Final = rf"""{_LOGIN}
can_log_in || unavailable
echo CHECK TABLE
statements=$(sql --default-character-set=utf8mb4 -NBr <<'SQL'
select concat('check table `', replace(table_schema, '`', '``'), '`.`', replace(table_name, '`', '``'), '`;')
from information_schema.tables
where table_type in ('BASE TABLE', 'SYSTEM VERSIONED') and coalesce(engine, 'InnoDB') in ('InnoDB', 'MyISAM', 'Aria')
SQL
)
results=$(printf '%s\n' "$statements" | sql --default-character-set=utf8mb4 -NB)
! printf '%s\n' "$results" | grep -i '[[:blank:]]check[[:blank:]]error[[:blank:]]'
"""
