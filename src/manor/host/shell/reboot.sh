#!/bin/sh -eu
# Prints why systemd refuses. The exit status cannot tell, because the shutdown may end the connection first.
said=$(systemctl reboot 2>&1) || echo "$said"
