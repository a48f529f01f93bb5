#!/bin/sh -eu
# Keeps other administrators out.
# $1: the holder. The lock ends with the connection, or two minutes after the last heartbeat.
umask 077
exec 9>>/run/manor-setup.lock
flock -w 3 9 || { echo "busy $(cat /run/manor-setup.lock)"; exit; }
echo "$1 since $(date -u '+%H:%M:%S UTC')" > /run/manor-setup.lock
echo locked
while [ -n "$(timeout 120 head -c 1)" ]; do :; done
