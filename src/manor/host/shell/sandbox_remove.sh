#!/bin/sh -eu
# Removes the sandbox of the project $1.
rm -f "/etc/lithos/sandboxes/$1.yaml"
sync /etc/lithos/sandboxes
systemctl reload lithos
