#!/bin/sh -eu
# $1: the node's address; $2: the largest MTU; stdin: the configuration after the private key.
# Prints `changed`, `failed` or nothing. WireGuard adds 60 bytes to a packet, or 80 over IPv6.
cd /etc/wireguard
text="$(cat)"
mtu="$({
    ip -o link show
    echo "$text" | tr -d '[]' | sed -n 's/^Endpoint = \(.*\):.*/route get \1/p' | ip -o -force -batch - 2>/dev/null
} | awk -v least="$2" '
    function after(word, i) { for (i = 1; i < NF; i++) if ($i == word) return $(i + 1 + ($(i + 1) == "lock")) }
    $1 ~ /^[0-9]+:$/ { sub("[@:].*", "", $2); links[$2] = after("mtu"); next }
    { fits = (after("mtu") ? after("mtu") : links[after("dev")]) - ($1 ~ /:/ ? 80 : 60) }
    fits > 0 && fits < least { least = fits }
    END { print least }')"
(umask 077; {
    printf '# Written by manor setup\n[Interface]\nPrivateKey = '
    echo "$text" | sed "s/^MTU = .*/MTU = $mtu/" | cat manor0.key -
} > manor0.new)
action=restart
if ip -4 address show dev manor0 2>/dev/null | grep -qF " $1/"; then
    if cmp -s manor0.new manor0.conf; then rm manor0.new; exit 0; fi
    action=reload
    ip link set manor0 mtu "$mtu"
fi
sync manor0.new && mv manor0.new manor0.conf
mkdir -p /etc/systemd/system/wg-quick@manor0.service.d
printf '[Unit]\nBefore=cantal.service verwalter.service\n' > /etc/systemd/system/wg-quick@manor0.service.d/manor.conf
systemctl enable --quiet wg-quick@manor0
systemctl $action wg-quick@manor0 || {
    rm manor0.conf
    echo failed
    exit
}
# A reload drops the peers that announce removals.
[ $action = restart ] || systemctl start --no-block manor-sync || true
echo changed
