#!/bin/sh -e
# Sets PostgreSQL's login from the container's variables.
# Bitnami's start with POSTGRESQL_ or POSTGRES_. Its user is no superuser; `postgres` has its own password.
. ./database_prelude.sh
user=$(setting POSTGRES_USER POSTGRESQL_USERNAME POSTGRESQL_USER POSTGRES_USERNAME)
password=$(setting POSTGRES_PASSWORD POSTGRESQL_PASSWORD PGPASSWORD)
database=$(setting POSTGRES_DB POSTGRESQL_DATABASE POSTGRES_DATABASE)
admin_password=$(setting POSTGRESQL_POSTGRES_PASSWORD POSTGRES_POSTGRES_PASSWORD)
port=$(setting PGPORT POSTGRESQL_PORT_NUMBER)
: "${user:=postgres}" "${database:=$user}"
export PGUSER="$user" PGPASSWORD="$password" LC_ALL=C
if [ "$user" != postgres ] && [ -n "$admin_password" ]; then PGUSER=postgres PGPASSWORD=$admin_password; fi
if [ -n "$port" ]; then export PGPORT="$port"; fi
# Variables that the container shares with an application must not lead to another server, or through a proxy.
unset PGHOSTADDR PGSERVICE PGTARGETSESSIONATTRS
case ${PGHOST:-} in
'' | /* | localhost | 127.0.0.1 | ::1) ;;
*)
    unset PGHOST PGSSLMODE PGREQUIRESSL PGSSLROOTCERT PGCHANNELBINDING PGREQUIREAUTH
    pg_isready -q </dev/null 2>/dev/null || [ $? != 2 ] || export PGHOST=127.0.0.1 # its socket is elsewhere
    ;;
esac
sql() { psql -XqAtw -v ON_ERROR_STOP=1 "$@"; }
holds() { [ "$(sql -d template1 -c "select $1" </dev/null)" = t ]; }
is_superuser() { holds "current_setting('is_superuser')::bool"; }
