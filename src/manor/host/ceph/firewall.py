"""The nftables table that keeps containers, and machines outside the cluster, away from Ceph's ports."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Iterable
from typing import Final

from manor.host.ceph.config import MONITOR_PORT, OSD_PORTS, StorageConfig
from manor.host.ceph.programs import run

_TABLE: Final = "inet manor_storage"
_DELETE: Final = f"add table {_TABLE}\ndelete table {_TABLE}\n"
_OWN_PORTS: Final = f"{MONITOR_PORT}, {OSD_PORTS[0]}-{OSD_PORTS[1]}"
_DEFAULT_PORTS: Final = f"{MONITOR_PORT}, 6789, 6800-7568"
_HOST_UID_MAX: Final = 65_535  # containers on the host's network have higher ones


def _matches(field: str, addresses: Iterable[str]) -> list[str]:
    by_family: dict[str, set[str]] = {}
    for text in addresses:
        with contextlib.suppress(ValueError):  # an OSD that has never started has no address
            address = ipaddress.ip_address(text)
            by_family.setdefault("ip" if address.version == 4 else "ip6", set()).add(str(address))
    return [f"{family} {field} {{ {', '.join(sorted(found))} }}" for family, found in sorted(by_family.items())]


def render_firewall(config: StorageConfig, external: Iterable[str] = ()) -> str:
    """Return the nftables script that replaces the table.

    `external` has the addresses of an external cluster's daemons.
    """
    ports = f"tcp dport {{ {_OWN_PORTS if config.servers else _DEFAULT_PORTS} }}"
    daemons = _matches("daddr", [server.address for server in config.servers.values()] or external)
    refusals = [f"{match} {ports} reject with tcp reset" for match in daemons]
    chains = {"forward": refusals, "output": [f"meta skuid > {_HOST_UID_MAX} {rule}" for rule in refusals]}
    if config.node in config.servers:
        nodes = _matches("saddr", (address for addresses in config.clients.values() for address in addresses))
        chains["input"] = [*(f"{match} accept" for match in nodes), *refusals]
    lines = [f"{_DELETE}add table {_TABLE}"]
    for hook, rules in chains.items():
        lines.append(f"add chain {_TABLE} {hook} {{ type filter hook {hook} priority -6; }}")
        lines += [f"add rule {_TABLE} {hook} {rule}" for rule in rules]
    return "\n".join(lines) + "\n"


def apply_firewall(config: StorageConfig, external: Iterable[str] = ()) -> None:
    run("nft", "-f", "-", stdin=render_firewall(config, external))


def remove_firewall() -> None:
    run("nft", "-f", "-", stdin=_DELETE)
