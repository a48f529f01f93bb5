#!/bin/sh -e
# Sets root's login to MariaDB or MySQL from the container's variables.
. ./database_prelude.sh
client=$(command -v mariadb || echo mysql) user=root
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
export MYSQL_PWD
sql() { "$client" --user="${user:-root}" "$@"; }
can_log_in() { sql -e 'select 1' </dev/null >/dev/null 2>&1; }
