#!/bin/sh -eu
# Prints the same as `trust.node_name.node_name`.
node_name() {
    # shellcheck disable=SC2015 # each failure leads to the host name
    [ -e /etc/manor/cluster.key ] && { [ ! -s /etc/manor/node.id ] || cmp -s /etc/manor/node.id /etc/machine-id; } &&
        sed -n 's/.*--hostname \([^ "]*\).*/\1/p' /etc/manor/setup.json 2>/dev/null | grep . || hostname
}
