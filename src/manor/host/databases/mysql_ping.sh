#!/bin/sh -e
# Fails while MariaDB or MySQL takes no connections. A refused login is a response.
. ./mysql_root_login.sh
command -v "$client" >/dev/null || unavailable
case $(sql -e 'select 1' </dev/null 2>&1) in *'ERROR 20'[0-9][0-9]*) exit 1 ;; esac
