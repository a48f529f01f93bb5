#!/bin/sh -eu
# Prints a name and a value in base64 on each line. A shell script, because manor may be missing or of any release.
# $1: cantal's port.
. ./node_name.sh
put() { printf '%s %s\n' "$1" "$(base64 -w0)"; }
sandboxes="/etc/lithos/sandboxes/*.yaml /etc/lithos/default-sandbox.yaml"
# shellcheck disable=SC2086 # a list of patterns
keys="$(sed -n 's|^[^#]*secrets[-_]private[-_]key[^/]*\(/[^ ",}'"'"'\r]*\).*|\1|p' $sandboxes 2>/dev/null || true)"
cd /etc/manor 2>/dev/null && own="$PWD/cluster.json $PWD/cluster.key $PWD/tokens.yaml $PWD/node.pub $PWD/setup.json"
[ ! -e /etc/manor/cluster.lock ] || { exec 9</etc/manor/cluster.lock; flock -s -w 60 9; }
for file in ${own:-} $sandboxes $keys /etc/default/cantal; do
    # shellcheck disable=SC2094 # put only prints the name
    [ ! -f "$file" ] || put "$file" < "$file"
done
exec 9<&-
cat /usr/lib/manor/protocol 2>/dev/null | put protocol
hostname | put hostname
node_name | put name
cat /etc/machine-id 2>/dev/null | put machine_id
ip -o address show 2>/dev/null | awk '{ sub("/.*", "", $4); print $4 }' | put addresses
grep -sv PrivateKey /etc/wireguard/manor0.conf | put wireguard
find /etc/verwalter/scheduler /etc/lithos/sandboxes -type f -print -quit 2>/dev/null | put etc
grep -s '^[^#]*roles[-_]from[-_]releases' /etc/verwalter/verwalter.yaml | put roles_from_releases
[ ! -e /etc/manor/cluster.key ] || /usr/lib/manor/bin/python3 -ISc 'import http.client as h, sys
c = h.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=20)
c.request("GET", "/v1/peers", headers={"Accept": "application/json"})
sys.stdout.buffer.write(c.getresponse().read())' "$1" 2>/dev/null | put peers
