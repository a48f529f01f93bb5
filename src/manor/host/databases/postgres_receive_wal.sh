#!/bin/sh -e
# Streams the WAL into the directory that is its standard input, until the server or the connection ends.
# The server gives up on a receiver that hangs, so that its shutdown does not wait for it.
exec 3<&0 </dev/null
. ./postgres_login.sh
program=$(command -v pg_receivewal) || for program in /usr/lib/postgresql/*/bin/pg_receivewal; do :; done
[ -x "$program" ] || unavailable
case $("$program" --version) in
*' 11.'*) ;;
*) export PGOPTIONS='-c wal_sender_timeout=5s' ;;
esac
PGAPPNAME=manor-backup exec "$program" --directory=/proc/self/fd/3 --no-loop --no-password --no-sync
