#!/bin/sh -eu
# Prints the configuration as a tar in base64.
# Leaves out what the daemons write, what describes one machine, and keys.
cd /etc
tar -ch --exclude=lithos/processes --exclude=lithos/keys --exclude=verwalter/runtime --exclude=verwalter/machine \
    --exclude='.*' --hard-dereference --ignore-failed-read lithos verwalter cantal | base64
