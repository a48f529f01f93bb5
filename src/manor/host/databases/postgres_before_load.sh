#!/bin/sh -e
# Changes the settings that a load needs. The output says whether postgres_after_load.sh has to undo any.
# Errors are recognised in English. `restoring` is what timescaledb_pre_restore() sets, but the databases do not exist
# yet. A dump may turn it off for a database, which only a named role's setting overrides.
. ./postgres_login.sh
is_superuser || unavailable
if holds "current_setting('lc_messages') !~ '^(C|POSIX|en)([._]|$)'"; then
    sql -d template1 -c "alter role all set lc_messages = 'C'"
    echo changed
fi
if holds "current_setting('shared_preload_libraries') ~ 'timescaledb'"; then
    for role in all current_user; do sql -d template1 -c "alter role $role set timescaledb.restoring = on"; done
    echo changed
fi
