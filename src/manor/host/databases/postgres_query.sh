#!/bin/sh -e
# Runs the SQL on standard input in the database $1. A migration may change the settings that format a value.
# The planner would not let its workers compute the checksums, because it overrates the cost of passing them on.
. ./postgres_login.sh
export PGDATABASE="$1" PGCLIENTENCODING=UTF8 PGTZ=UTC PGDATESTYLE=ISO
export PGOPTIONS='-c statement_timeout=0 -c row_security=off -c extra_float_digits=3 -c parallel_tuple_cost=0'
sql
