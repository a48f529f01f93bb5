#!/bin/sh -e
# Runs the SQL on standard input, and streams the rows with tabs between their fields.
. ./mysql_login.sh
can_log_in || unavailable
sql --default-character-set=utf8mb4 --init-command="set time_zone = '+00:00'" --quick -NBr
