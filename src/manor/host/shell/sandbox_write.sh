#!/bin/sh -eu
# Replaces the sandbox of the project $1.
# $2: the size, because a lost connection looks like the end of the input.
cd /etc/lithos/sandboxes
cat > ".$1.new"
[ "$(wc -c < ".$1.new")" = "$2" ]
sync ".$1.new"
mv ".$1.new" "$1.yaml"
systemctl reload lithos
