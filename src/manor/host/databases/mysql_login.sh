#!/bin/sh -e
# Falls back on the application's login if root's does not work.
. ./mysql_root_login.sh
can_log_in || user=$(setting MARIADB_USER MYSQL_USER) MYSQL_PWD=$(setting MARIADB_PASSWORD MYSQL_PASSWORD)
