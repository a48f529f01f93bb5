#!/bin/sh -e
# The entry point. Small WAL segments keep copies of the volume cheap.
if [ "$(id -u)" = 0 ]; then
    mkdir -p /var/run/postgresql
    chown -R app:app "$PGDATA" /var/run/postgresql
    busybox chmod 700 "$PGDATA"
    exec gosu app "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --no-sync --auth=trust --username=app --wal-segsize=1
    echo "host all all all trust" >> "$PGDATA/pg_hba.conf"
    printf '%s\n' "listen_addresses = '*'" "shared_buffers = 8MB" "jit = off" >> "$PGDATA/postgresql.conf"
fi
exec "$@"
