#!/bin/sh -e
# Prints the logins of the variables that PostgreSQL refuses. $1 is the container's address: loopback may be trusted.
. ./postgres_login.sh
command -v psql >/dev/null || unavailable
export PGHOST="$1" PGCONNECT_TIMEOUT=10
pg_isready -q </dev/null 2>/dev/null || [ $? != 2 ] || PGHOST=127.0.0.1
accepts() { PGUSER=$1 PGPASSWORD=$2 psql -XAtw -d "$3" -c 'select 1' </dev/null >/dev/null 2>&1; }
try() { [ -z "$2" ] || accepts "$1" "$2" template1 || accepts "$1" "$2" "$database" || printf '%s\n' "$1"; }
try "$user" "$password"
try postgres "$admin_password"
