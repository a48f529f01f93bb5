#!/bin/sh -eu
# Starts a call of provision/calls.py. $1: the protocol number that the node must have, or nothing; $2: the call's name;
# $3: its request, or nothing if that is on standard input.
if [ -n "$1" ] && [ -d /usr/lib/manor ]; then
    # Releases up to 1.1.0 have no such file.
    protocol=$(cat /usr/lib/manor/protocol 2>/dev/null || echo 1)
    if [ "$protocol" -lt "$1" ]; then
        echo "manor there is older than on this computer; upgrade the nodes with \`manor setup\`" >&2
        exit 64
    elif [ "$protocol" -gt "$1" ]; then
        echo "manor there is newer than on this computer; upgrade manor here" >&2
        exit 64
    fi
fi
exec /usr/lib/manor/bin/python3 -Im manor.cli.node_calls "$2" "$3"
