#!/bin/sh -eu
# Starts a call of provision/calls.py. $1: the feature it needs, if any; $2: its name; $3: its request, or nothing if
# that is on standard input. The rest is the module, with arguments, that serves it in older releases.
. ./features.sh
[ -z "$1" ] || require_feature "$1"
if has_feature calls; then
    set -- manor.cli.node_calls "$2" "$3"
else
    shift 3
fi
exec /usr/lib/manor/bin/python3 -Im "$@"
