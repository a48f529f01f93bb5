#!/bin/sh -eu
# Replaces the tokens of a release without records.
# $1: the size, because a lost connection looks like the end of the input.
cd /etc/manor
cp -p tokens.yaml .tokens.new
cat > .tokens.new
[ "$(wc -c < .tokens.new)" = "$1" ]
sync .tokens.new
mv .tokens.new tokens.yaml
systemctl reload cantal verwalter || true
