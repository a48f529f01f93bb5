#!/bin/sh -eu
# On a machine that is only forgotten, verwalter needs its address to start, and then to stop the containers.
[ ! -e /etc/manor/cluster.key ] || exit 0
. ./wireguard_remove.sh
