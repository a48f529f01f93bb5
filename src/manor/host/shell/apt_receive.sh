#!/bin/sh -eu
# Stores an uploaded package.
# $1: the file name. Only root can write there, because every package in the directory is installed.
mkdir -p /var/cache/manor-setup && cat > "/var/cache/manor-setup/$1"
