#!/bin/sh -eu
# Prints a word if any of the packages "$@" is missing. The ingress runs its own nginx, so the distribution's service
# must not take port 80; one that was installed before is the administrator's.
[ "$(dpkg-query -W -f '${db:Status-Status}\n' "$@" 2>/dev/null | grep -cx installed)" != $# ] || exit 0
[ -e /usr/sbin/nginx ] || systemctl mask --quiet nginx.service
rm -rf /var/cache/manor-setup && mkdir /var/cache/manor-setup
echo missing
