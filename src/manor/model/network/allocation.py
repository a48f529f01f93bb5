"""Choose the addresses and ports of the service map."""

from __future__ import annotations

import ipaddress
import zlib
from collections.abc import Iterable, Mapping
from typing import Final

PORTS_PER_ROLE_MAX: Final = 256  # so that one role cannot use up the node ports
TUNNEL: Final = "tunnel"  # its name among the node ports


def routable_ipv4(address: object) -> str | None:
    try:
        parsed = ipaddress.IPv4Address(str(address))
    except ValueError:
        return None
    return None if parsed.is_loopback or parsed.is_unspecified else str(parsed)


def allocate(names: Iterable[str], previous: Mapping[str, int], pool: range) -> dict[str, int]:
    """Give each name its own value of the pool, its previous one if possible. Omits names once the pool is empty."""
    owners = {value: name for name, value in reversed(list(previous.items()))}
    found = {}
    for name in names:
        if name in previous and owners[previous[name]] == name:
            found[name] = previous[name]
        elif len(owners) < len(pool):
            index = zlib.crc32(name.encode())
            while (value := pool[index % len(pool)]) in owners:
                index += 1
            found[name], owners[value] = value, name
    return found
