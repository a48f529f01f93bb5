#!/bin/sh -eu
# $1: seconds to wait. Prints the peers that have completed a handshake.
. ./removal_config.sh
ip link show manor-removal >/dev/null 2>&1 ||
    ip link add manor-removal type wireguard || wireguard-go manor-removal >/dev/null 2>&1
wg setconf manor-removal $config
ip link set manor-removal up
for _ in $(seq "$1"); do
    sleep 1
    if wg show manor-removal latest-handshakes | grep -v '[[:space:]]0$'; then break; fi
done
