#!/bin/sh -eu
# Prints the node's architecture if restic is missing.
! command -v restic >/dev/null || exit 0
rm -rf /var/cache/manor-setup && mkdir /var/cache/manor-setup
dpkg --print-architecture
