#!/bin/sh
# Installs the packages that a node's first build lacks. A failed update is no reason not to try.
. ./apt_locks.sh
with_apt apt-get update -q
with_apt apt-get install -qy --no-install-recommends -o DPkg::Lock::Timeout=600 "$@"
