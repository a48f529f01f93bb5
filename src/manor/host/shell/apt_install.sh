#!/bin/sh -eu
# Installs the uploaded files and the packages "$@". Downgrades are checked beforehand.
# On a new machine, unattended-upgrades often holds dpkg's lock.
. ./apt_locks.sh
export DEBIAN_FRONTEND=noninteractive MANOR_CONFIGURED_LATER=1 NEEDRESTART_SUSPEND=1 LC_ALL=C
cd /var/cache/manor-setup
for file in ./*.deb; do [ ! -e "$file" ] || set -- "$@" "$file"; done
install_packages() {
    apt-get install -y -q --no-install-recommends --allow-downgrades -o DPkg::Lock::Timeout=600 \
        -o Dpkg::Options::=--force-confold -o Dpkg::Options::=--force-confmiss "$@" >install.log 2>&1
}
with_apt install_packages "$@" || {
    # apt's last line only sums up. dpkg gives its reason on the line after its error.
    cause=$(sed -n '/^dpkg: error processing/ { N; s/\n//p; q; }; /^\(E\|Error\|dpkg: error\): / { p; q; }' install.log)
    echo "${cause:-$(tail -n 1 install.log)}; see $PWD/install.log" >&2
    exit 1
}
cd / && rm -rf /var/cache/manor-setup
