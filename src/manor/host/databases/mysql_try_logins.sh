#!/bin/sh -e
# Prints the logins of the variables that MariaDB or MySQL refuses.
. ./mysql_root_login.sh
command -v "$client" >/dev/null || unavailable
try() { [ -z "$user" ] || [ -z "$MYSQL_PWD" ] || can_log_in || printf '%s\n' "$user"; }
try
user=$(setting MARIADB_USER MYSQL_USER) MYSQL_PWD=$(setting MARIADB_PASSWORD MYSQL_PASSWORD)
try
