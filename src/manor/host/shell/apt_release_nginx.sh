#!/bin/sh -eu
# Undoes the mask of apt_prepare_ingress.sh, so that the distribution's service can be the node's proxy. It stays off.
if [ "$(readlink /etc/systemd/system/nginx.service)" = /dev/null ]; then
    systemctl unmask --quiet nginx.service
    systemctl disable --quiet nginx.service || true
fi
