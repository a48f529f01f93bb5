#!/bin/sh -e
# Writes a dump of all databases.
. ./mysql_root_login.sh
exec "$(command -v mariadb-dump || echo mysqldump)" -uroot --all-databases --single-transaction --routines --events
