#!/bin/sh -eu
# After a power loss or a full disk during an installation, apt refuses to work until dpkg has finished it.
export DEBIAN_FRONTEND=noninteractive MANOR_CONFIGURED_LATER=1
case "$(dpkg-query -W -f '${Status}' manor 2>/dev/null)" in
*reinstreq* | *half-* | *unpacked)
    dpkg --force-confold --force-confmiss -i /var/cache/manor-setup/manor.deb >/dev/null 2>&1 || true ;;
esac
[ -z "$(ls /var/lib/dpkg/updates)" ] || dpkg --force-confold --configure -a >/dev/null 2>&1 || true
