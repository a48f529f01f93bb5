#!/bin/sh
# `vagga` inside a bridge command: it passes the request to the vagga that supervises the command.
# /run/vagga is TOOLS in vagga/run/network.py.
# shellcheck disable=SC2016 # the backticks are part of the message
[ "$1" = _network ] || { echo 'vagga: in a bridge command only `vagga _network` works' >&2; exit 2; }
shift
echo "$*" > /run/vagga/question
{
    read -r status lines
    while [ "$lines" -gt 0 ]; do read -r line; echo "$line"; lines=$((lines - 1)); done
} < /run/vagga/answer
exit "$status"
