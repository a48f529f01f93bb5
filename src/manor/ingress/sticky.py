"""The nginx directives of sticky sessions. No I/O.

The cookie is a position in the list of the instances' virtual IPs, which is the same on every node. Each position has
an upstream that tries its own IP, then the others, and last the service's. An IP without a ready instance refuses at
once, so nginx need not know which exist. The response sets the cookie if another position has served it.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Final

from manor.model.ingress.sticky_cookie import StickyCookie

# This is a weight. `backup` is the only other rank, and the service's IP needs it.
ALWAYS_FIRST: Final = 10**12


def instance_servers(addresses: Sequence[str], port: int, own: int | None) -> str:
    """Return the servers of the upstream for the position `own`, or for clients without a cookie."""
    weights = (ALWAYS_FIRST if position == own else 1 for position in range(len(addresses)))
    return "".join(
        f"server {address}:{port} weight={weight} max_fails=0; "
        for address, weight in zip(addresses, weights, strict=True)
    )


def cookie_variables(variable: str, service: str, cookie: StickyCookie, addresses: Sequence[str]) -> Iterator[str]:
    """Yield the maps for `VARIABLE_upstream`, the end of its name, and `VARIABLE_cookie`, which may be empty."""
    name = cookie.name or f"manor_{zlib.crc32(service.encode()):08x}"
    pattern = name.replace(".", "[.]")
    suffixes = "".join(f"{position} -{position}; " for position in range(len(addresses)))
    positions = "".join(f"{address} {position}; " for position, address in enumerate(addresses))
    header = "; ".join([f"{name}=${variable}_served", *cookie.attributes])
    yield f'map $http_cookie ${variable}_sent {{ "~(?:^|;) *{pattern}=([0-9]+)(?:;|$)" $1; }}'
    yield f"map ${variable}_sent ${variable}_upstream {{ {suffixes}default -new; }}"
    yield f'map $upstream_addr$upstream_http_manor_instance ${variable}_last {{ "~([0-9.]+):[0-9]+$" $1; }}'
    yield f"map ${variable}_last ${variable}_served {{ {positions}}}"
    # The cookie stays as it is if the same instance served the request, or none did.
    is_unchanged = r'"~^([0-9]*) (\1)?$"'
    yield f'map "${variable}_sent ${variable}_served" ${variable}_cookie {{ {is_unchanged} ""; default "{header}"; }}'
