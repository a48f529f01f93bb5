#!/bin/sh -eu
# Prints those of the packages "$@" that are missing.
rm -rf /var/cache/manor-setup && mkdir /var/cache/manor-setup
for name; do [ "$(dpkg-query -W -f '${db:Status-Status}' "$name" 2>/dev/null)" = installed ] || echo "$name"; done
