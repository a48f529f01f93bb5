#!/bin/sh
# $1: the candidate instances; then a Python program and its arguments.
# It enters only the network namespace, so any image will do.
instances=$1; shift
for name in $instances; do
    pid=$(lithos_ps --pid "$name" 2>/dev/null) && exec nsenter -t "$pid" -n /usr/lib/manor/bin/python3 -ISc "$@"
done
echo "not running on this node: $instances; see manor ps" >&2
exit 1
