#!/bin/sh -e
# Writes a dump of all databases and roles.
. ./postgres_login.sh
exec pg_dumpall --no-password
