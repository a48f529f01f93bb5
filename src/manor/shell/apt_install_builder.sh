#!/bin/sh
# Installs the packages that a node's first build lacks. A failed update is no reason not to try.
apt-get update -q
apt-get install -qy --no-install-recommends -o DPkg::Lock::Timeout=600 "$@"
