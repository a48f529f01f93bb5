"""The hop through which nginx reaches a port that speaks TLS. No I/O.

nginx has one timeout for connecting and for the TLS handshake. Connecting needs a short one, to get past a dead node.
The handshake needs a long one, because it is what waits during a pause. So the request goes to a Unix socket of nginx's
own stream module, which connects with the short timeout and then copies the encrypted bytes.

An upload leaves nginx in plain text, since the upload relay encrypts it. Without the relay, a second hop does that.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

SOCKET_PREFIX: Final = "tls-hop-"

# A failure is logged with its request.
_SETTINGS: Final = "proxy_connect_timeout 1s; proxy_timeout 24d; proxy_socket_keepalive on; error_log stderr crit;"
_ENCRYPT: Final = (
    "proxy_ssl on; proxy_ssl_protocols TLSv1.2 TLSv1.3; proxy_connect_timeout 24h; proxy_timeout 24d; "
    "error_log stderr crit;"
)


class TlsHops:
    """Hands out the hops' addresses, and remembers what the `stream` block must define for them."""

    def __init__(self, directory: Path) -> None:
        self._prefix = f"unix:{directory}/{SOCKET_PREFIX}"
        self._targets: set[str] = set()
        self._encrypting: dict[tuple[str, str], int] = {}

    def address(self, virtual_ip: str, port: int) -> str:
        """Return what replaces the IP in `IP:PORT`. It ends with the IP, which is where sticky sessions read that."""
        self._targets.add(f"{virtual_ip}:{port}")
        return self._prefix + virtual_ip

    def encrypting_address(self, virtual_ip: str, port: int, domain: str) -> str:
        """Do `address` for a connection in plain text."""
        self.address(virtual_ip, port)
        number = self._encrypting.setdefault((f"{virtual_ip}:{port}", domain), len(self._encrypting))
        return f"{self._prefix}{number}-{virtual_ip}"

    def definitions(self) -> Iterator[str]:
        for (target, domain), number in self._encrypting.items():
            name = "" if "*" in domain else f"proxy_ssl_server_name on; proxy_ssl_name {domain}; "
            listen = f"listen {self._prefix}{number}-{target};"
            yield f"server {{ {listen} {_ENCRYPT} {name}proxy_pass {self._prefix}{target}; }}"
        for target in sorted(self._targets):
            yield f"server {{ listen {self._prefix}{target} backlog=4096; {_SETTINGS} proxy_pass {target}; }}"
