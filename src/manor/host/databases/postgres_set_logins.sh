#!/bin/sh -e
# Gives the logins that the variables name their passwords, and prints their names. $1 may be the data's superuser.
# A missing login is created as the official image would have. No password is an argument, or is logged.
# A SCRAM secret stays one, which pg_hba.conf may require.
. ./postgres_login.sh
command -v psql >/dev/null || unavailable
for PGUSER in "$PGUSER" "${1:-postgres}" postgres ''; do
    [ -n "$PGUSER" ] || unavailable
    if is_superuser 2>/dev/null; then break; fi
done
export PGOPTIONS='-c log_statement=none -c log_min_error_statement=panic -c default_transaction_read_only=off'
PGOPTIONS="$PGOPTIONS -c synchronous_commit=local" # the isolated copy has no standby
set_password() {
    [ -n "$2" ] || return 0
    sql -d template1 -v role="$1" <<SQL
select format('create role %I login superuser', :'role') where not exists (select from pg_roles where rolname = :'role')
\\gexec
select 'set password_encryption = ''scram-sha-256''' from pg_authid where rolname = :'role' and rolpassword like 'SCRAM%'
\\gexec
select format('alter role %I password %L', :'role', E'$(escape "$2")')
\\gexec
SQL
    printf '%s\n' "$1"
}
set_password "$user" "$(setting POSTGRES_PASSWORD POSTGRESQL_PASSWORD)"
set_password postgres "$admin_password"
