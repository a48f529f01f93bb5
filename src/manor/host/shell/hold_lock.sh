#!/bin/sh -eu
# Runs on a node while a command holds a lock on a volume. $1: a file in the directory that verwalter reports;
# $2: the lock's lease in seconds. The command sends a line when it is done, so an input without one means its death.
if read -r _; then
    exit
fi
umask 022
mkdir -p "${1%/*}"
: > "$1"
{ sleep "$2"; rm -f "$1"; } < /dev/null > /dev/null 2>&1 &
