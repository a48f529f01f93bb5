#!/bin/sh -e
# Loads the dump on standard input.
. ./mysql_login.sh
database=$(setting MARIADB_DATABASE MYSQL_DATABASE)
sql --binary-mode --max-allowed-packet=1G ${database:+"--database=$database"}
