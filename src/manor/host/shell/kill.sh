#!/bin/sh -eu
# Runs on a node, with the signal and the instances. Prints those that were running.
signal=$1; shift
for name; do
    if pid=$(lithos_ps --pid "$name" 2>/dev/null) && kill "-$signal" "$pid" 2>/dev/null; then echo "$name"; fi
done
