#!/bin/sh -eu
# Prints the packages that backups lack. restic runs ssh for SFTP, and after Debian 13, sshd is installed without it.
missing=$(
    command -v restic >/dev/null || echo restic
    command -v ssh >/dev/null || echo openssh-client
)
[ -n "$missing" ] || exit 0
rm -rf /var/cache/manor-setup && mkdir /var/cache/manor-setup
echo "$missing"
