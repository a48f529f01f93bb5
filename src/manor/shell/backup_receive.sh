#!/bin/sh -eu
# Stores standard input as the file $2, alone in the directory $1.
umask 077
rm -rf "$1"
mkdir -p "$1"
cat > "$1/$2"
