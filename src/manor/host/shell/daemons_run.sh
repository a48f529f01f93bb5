#!/bin/sh -eu
# Fails with the name of a daemon that does not run.
for unit in lithos cantal verwalter; do
    state=$(systemctl is-active $unit) || { echo "$unit is $state; see journalctl -b -u $unit"; exit 1; }
done
