#!/bin/sh -eu
# $1: seconds to wait; $2: public keys. Prints those of them that have not completed a handshake.
for _ in $(seq "$1"); do
    handshakes="$(wg show manor0 latest-handshakes)"
    silent="$(echo "$handshakes" | awk -v wanted="$2" '$2 == "0" && index(wanted, $1) { print $1 }')"
    [ -n "$silent" ] || break
    sleep 1
done
echo "$silent"
