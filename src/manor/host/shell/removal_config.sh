#!/bin/sh -eu
# Stores standard input in $config until the script exits.
# Ubuntu's AppArmor profile lets `wg` read files only in /etc/wireguard.
umask 077
config=/etc/wireguard/manor-removal.tmp
trap 'rm -f $config; ip link delete manor-removal 2>/dev/null || true' EXIT
cat > $config
