#!/bin/sh
# Runs on the node, with the candidate instances in $0. Only the node knows which of them is running right now.
for name in $0; do
    lithos_ps --pid "$name" >/dev/null 2>&1 && exec lithos_cmd --in "$name" "$@"
done
echo "manor exec: the instance is not running right now; see manor status" >&2
exit 1
