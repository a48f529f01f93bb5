"""Let the nodes reach each other where ufw is enabled. lithos adds the rules for containers itself."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manor.delivery.progress import Display
from manor.ports import CANTAL_PORT, RSYNC_PORT, VERWALTER_PORT
from manor.provision import wireguard
from manor.provision.clusters import Cluster
from manor.provision.joining import in_parallel
from manor.provision.preflight import Facts
from manor.provision.record import Record

PROFILE: Final = "manor"
_AGENT_PORTS: Final = f"{VERWALTER_PORT},{CANTAL_PORT}"

# Each argument is a rule, as `ufw show added` prints it. Prints those that it adds.
_ALLOW: Final = f"""
set -f
export LC_ALL=C PATH="$PATH:/usr/sbin"
command -v ufw >/dev/null && grep -qx ENABLED=yes /etc/ufw/ufw.conf || exit 0
cat > /etc/ufw/applications.d/{PROFILE} <<END
[{PROFILE}]
title=manor
description=Traffic between the nodes of a manor cluster
ports={RSYNC_PORT},{_AGENT_PORTS}/tcp|{_AGENT_PORTS}/udp
END
present=$(ufw show added)
for rule; do
    # An administrator's own rule for the same traffic stays, also one that denies it.
    printf '%s\\n' "$present" | sed "s/^ufw [a-z]* //; s/ comment .*//" | grep -qxF "$rule" && continue
    ufw allow $rule comment manor >/dev/null </dev/null || exit
    echo "$rule"
done
"""
# Arguments: the addresses to keep. Deletes only rules that setup has added, and prints their addresses.
_DELETE_OTHERS: Final = rf"""
export LC_ALL=C PATH="$PATH:/usr/sbin"
present=$(ufw show added) || exit
own="^ufw allow from \([0-9a-f.:]*\) to any app {PROFILE} comment 'manor'$"
for address in $(printf '%s\n' "$present" | sed -n "s/$own/\1/p"); do
    case " $* " in *" $address "*) continue ;; esac
    ufw delete allow from "$address" to any app {PROFILE} >/dev/null </dev/null || exit
    echo "$address"
done
"""


def wanted_rules(node: Facts, nodes: Sequence[Facts], *, encrypted: bool, has_ingress: bool) -> list[str]:
    """What to allow on one node. The web ports open only at its first installation, never by an upgrade."""
    if encrypted:
        rules = [f"{wireguard.PORT}/udp", f"in on manor0 to any app {PROFILE}"]
    else:
        rules = [f"from {other.address} to any app {PROFILE}" for other in nodes if other is not node]
    return [*rules, "80/tcp", "443/tcp"] if has_ingress and not node.package else rules


def allow_cluster_traffic(cluster: Cluster, nodes: Sequence[Facts], display: Display) -> bool:
    """Add the missing rules on every node where ufw is enabled. Returns whether there were any."""
    encrypted, has_ingress = cluster.file.wireguard_network is not None, cluster.file.default_sandbox

    def allow(node: Facts) -> bool:
        rules = wanted_rules(node, nodes, encrypted=encrypted, has_ingress=has_ingress)
        if added := cluster.remote(node.login).run(_ALLOW, *rules).splitlines():
            display.say(f"{node.login}: ufw now allows {', '.join(added)}")
        return bool(added)

    return any(in_parallel(allow, nodes))


def delete_old_rules(cluster: Cluster, nodes: Sequence[Facts], record: Record, display: Display) -> bool:
    """Delete setup's rules for addresses that members no longer use. Returns whether there were any.

    Without WireGuard, a removed member keeps its rule, which it needs to learn of its removal.
    """
    members = record.live_members if cluster.file.wireguard_network else record.members
    addresses = [member.address for member in members.values()]

    def delete(node: Facts) -> bool:
        if deleted := cluster.remote(node.login).run(_DELETE_OTHERS, *addresses).split():
            display.say(f"{node.login}: ufw no longer allows manor's ports from {', '.join(deleted)}")
        return bool(deleted)

    return any(in_parallel(delete, [node for node in nodes if node.has_ufw]))
