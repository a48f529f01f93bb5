#!/bin/sh -eu
# Prints dpkg's status file if apt cannot install "$@" (default: manor). Short timeouts: the node may be offline.
. ./apt_locks.sh
cd /var/cache/manor-setup
[ $# != 0 ] || set -- ./manor.deb
simulate() { apt-get install -s -q --no-install-recommends "$@" >plan 2>&1; }
simulate "$@" && ! grep -v '^Inst manor ' plan | grep -q ^Inst && exit 0
update() {
    apt-get update -q -o Acquire::Retries=0 -o Acquire::http::Timeout=5 -o Acquire::https::Timeout=5 >/dev/null 2>&1
}
with_apt update || true
simulate "$@" || cat /var/lib/dpkg/status
