"""The hop through which nginx reaches a port that speaks TLS. No I/O.

nginx has one timeout for connecting and for the TLS handshake. Connecting needs a short one, to get past a dead node.
The handshake needs a long one, because it is what waits during a pause. So the request goes to a Unix socket of nginx's
own stream module, which connects with the short timeout and then copies the encrypted bytes.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

SOCKET_PREFIX: Final = "tls-hop-"

# A failure is logged with its request.
_SETTINGS: Final = "proxy_connect_timeout 1s; proxy_timeout 24d; proxy_socket_keepalive on; error_log stderr crit;"


class TlsHops:
    """Hands out the hops' addresses, and remembers what the `stream` block must define for them."""

    def __init__(self, directory: Path) -> None:
        self._prefix = f"unix:{directory}/{SOCKET_PREFIX}"
        self._targets: set[str] = set()

    def address(self, virtual_ip: str, port: int) -> str:
        """Return what replaces the IP in `IP:PORT`. It ends with the IP, which is where sticky sessions read that."""
        self._targets.add(f"{virtual_ip}:{port}")
        return self._prefix + virtual_ip

    def definitions(self) -> Iterator[str]:
        for target in sorted(self._targets):
            yield f"server {{ listen {self._prefix}{target} backlog=4096; {_SETTINGS} proxy_pass {target}; }}"
