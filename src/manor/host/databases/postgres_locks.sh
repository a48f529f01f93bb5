#!/bin/sh -e
# Prints the time and the tables that clients have locked against writes, 50 times a second, until it is killed.
# Each sample is a transaction of its own, because CREATE INDEX CONCURRENTLY waits for all older ones.
# It stays out of template1, because CREATE DATABASE fails while that has a session.
. ./postgres_login.sh
sql -d postgres <<'SQL'
select concat_ws(' ', extract(epoch from clock_timestamp()), string_agg(
    database || '.' || relation || case mode when 'AccessExclusiveLock' then '!' else '' end, ' '
))
from pg_locks
where locktype = 'relation' and granted
    and mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
    and pid not in (select pid from pg_stat_activity where backend_type = 'autovacuum worker')
\watch 0.02
SQL
