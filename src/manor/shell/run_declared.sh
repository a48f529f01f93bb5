#!/bin/sh
# Runs a command of the role $0 on a node that does not track such runs. $1: the sandbox; $2: the command.
. ./features.sh
is_too_old_for tee || exec lithos_cmd --tee "$@"
echo "manor run: this node's older version prints only interactive commands; for others use: manor logs $0/$2" >&2
exec lithos_cmd "$@"
