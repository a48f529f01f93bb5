#!/bin/sh -eu
# $1: the application profile's name; then the addresses to keep.
# Deletes only rules that setup has added, and prints their addresses.
profile=$1; shift
export LC_ALL=C PATH="$PATH:/usr/sbin"
present=$(ufw show added) || exit
own="^ufw allow from \([0-9a-f.:]*\) to any app $profile comment 'manor'$"
for address in $(printf '%s\n' "$present" | sed -n "s/$own/\1/p"); do
    case " $* " in *" $address "*) continue ;; esac
    ufw delete allow from "$address" to any app "$profile" >/dev/null </dev/null || exit
    echo "$address"
done
