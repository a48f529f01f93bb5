#!/bin/sh -eu
# Prints `yes` on a storage node. $1: its storage settings; $2: the directory of Ceph's daemons.
if [ -e "$1" ] && [ -e "$2" ]; then echo yes; fi
