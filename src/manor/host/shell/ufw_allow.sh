#!/bin/sh -eu
# $1: the application profile's name; $2: its ports.
# Each further argument is a rule, as `ufw show added` prints it. Prints those that it adds.
set -f
export LC_ALL=C PATH="$PATH:/usr/sbin"
command -v ufw >/dev/null && grep -qx ENABLED=yes /etc/ufw/ufw.conf || exit 0
cat > "/etc/ufw/applications.d/$1" <<END
[$1]
title=manor
description=Traffic between the nodes of a manor cluster
ports=$2
END
shift 2
present=$(ufw show added)
for rule; do
    # An administrator's own rule for the same traffic stays, also one that denies it.
    printf '%s\n' "$present" | sed "s/^ufw [a-z]* //; s/ comment .*//" | grep -qxF "$rule" && continue
    # shellcheck disable=SC2086 # a rule has several words
    ufw allow $rule comment manor >/dev/null </dev/null || exit
    echo "$rule"
done
