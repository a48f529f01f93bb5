#!/bin/sh -eu
# Runs before each other apt_*.sh.
# The script of a setup that was killed goes on, and deletes the uploaded files when it ends.
exec 9>/run/manor-install.lock
flock -n 9 || { echo 'manor: waiting for an earlier installation of packages' >&2; flock -w 600 9; } || true
