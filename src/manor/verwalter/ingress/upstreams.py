"""The nginx directives that log a request and forward it to a service. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

TRIES: Final = 8  # each connection to a virtual IP picks an instance at random
# Reused connections end well within the drain delay, and before a server's own idle timeout.
_KEEPALIVE: Final = "keepalive 64; keepalive_time 2s; keepalive_timeout 1s;"


def servers(address: str, port: int) -> str:
    return f"server {address}:{port} max_fails=0; " * TRIES


class Upstreams:
    """Hands out directives for `location` blocks, and remembers what the `http` block must define for them."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        self._addresses = addresses
        self._upstreams: dict[tuple[str, int], str] = {}
        self._log_formats: dict[str, str] = {}

    def log(self, service: str) -> str:
        """Count and log the requests of a `server` or `location` block as those of `service`."""
        name = self._log_formats.setdefault(service, f"service{len(self._log_formats)}")
        return f"access_log requests {name} buffer=4k flush=1s;"  # a pipe keeps writes of this size whole

    def forward(self, service: str, port: int) -> str:
        """Log and proxy the requests of a `location` block. It must come before any `rewrite ... break`."""
        name = self._upstreams.setdefault((service, port), f"upstream{len(self._upstreams)}")
        return f"{self.log(service)} proxy_pass http://{name};"

    def definitions(self) -> Iterator[str]:
        """These must precede the blocks that use them."""
        for (service, port), name in self._upstreams.items():
            yield f"upstream {name} {{ {servers(self._addresses[service], port)}{_KEEPALIVE} }}"
        for service, name in self._log_formats.items():
            yield f'log_format {name} "{service} $status $request_time";'
