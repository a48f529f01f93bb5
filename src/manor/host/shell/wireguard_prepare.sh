#!/bin/sh -eu
# $1: the network. Prints the public key.
. ./apt_locks.sh
used="$(ip -4 route show root "$1" | grep -v ' dev manor0 ' | head -n 1)"
[ -z "$used" ] || { echo "$1 is in use (${used% }); choose another range with --encrypt-network" >&2; exit 1; }
if ! command -v wg-quick >/dev/null; then
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
    with_apt apt-get update -q >&2 || true
    with_apt apt-get install -y -q --no-install-recommends -o DPkg::Lock::Timeout=300 wireguard-tools >&2 ||
        { echo "apt cannot install wireguard-tools; install that package and run setup again" >&2; exit 1; }
fi
umask 077
mkdir -p /etc/wireguard && cd /etc/wireguard
[ -s manor0.key ] || { wg genkey > manor0.key; sync manor0.key; }
wg pubkey < manor0.key
