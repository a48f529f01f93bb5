#!/bin/sh -eu
# Removes the interface and its key.
systemctl disable --now --quiet wg-quick@manor0 || ! ip link show manor0
rm -rf /etc/wireguard/manor0.key /etc/wireguard/manor0.conf /etc/systemd/system/wg-quick@manor0.service.d
