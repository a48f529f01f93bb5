#!/bin/sh -e
# Sets root's login to MariaDB or MySQL from the container's variables.
. ./database_prelude.sh
client=$(command -v mariadb || echo mysql) user=root
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
export MYSQL_PWD
sql() { "$client" --user="${user:-root}" "$@"; }
can_log_in() { sql -e 'select 1' </dev/null >/dev/null 2>&1; }
# Variables that the container shares with an application must not lead to another server, or through a proxy.
case ${MARIADB_HOST:-${MYSQL_HOST:-}} in
'' | localhost | 127.0.0.1 | ::1) ;;
*)
    unset MARIADB_HOST MYSQL_HOST
    is_socket_elsewhere() { sql -e 'select 1' </dev/null 2>&1 | grep -q '^ERROR 2002 '; }
    if is_socket_elsewhere; then export MYSQL_HOST=127.0.0.1; fi
    ;;
esac
