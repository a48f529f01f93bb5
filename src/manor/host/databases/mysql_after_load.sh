#!/bin/sh -e
# MariaDB's image keeps a random password for its health check in the volume, and a dump brings back the old one.
. ./mysql_root_login.sh
# shellcheck disable=SC2015 # either failure makes it unavailable
[ -r /var/lib/mysql/.my-healthcheck.cnf ] && can_log_in || unavailable
password=$(sed -n 's/^password=//p' /var/lib/mysql/.my-healthcheck.cnf)
{
    echo 'flush privileges;'
    for host in localhost 127.0.0.1 ::1; do
        echo "create user if not exists healthcheck@'$host';"
        echo "alter user healthcheck@'$host' identified by '$password';"
    done
} | sql
