#!/bin/sh -e
# Prints the name of the check, then what is corrupt.
# pg_amcheck came with version 14. Without it, a dump at least reads every row.
. ./postgres_login.sh
is_superuser || unavailable
has_extension() { holds "not pg_is_in_recovery() from pg_available_extensions where name = 'amcheck'"; }
if command -v pg_amcheck >/dev/null && has_extension; then
    echo pg_amcheck
    export PGOPTIONS='-c statement_timeout=0 -c default_transaction_read_only=off'
    PGOPTIONS="$PGOPTIONS -c synchronous_commit=local" # the isolated copy has no standby
    exec pg_amcheck --no-password --all --install-missing --heapallindexed
fi
command -v pg_dumpall >/dev/null || unavailable
echo pg_dumpall
exec pg_dumpall --no-password >/dev/null
