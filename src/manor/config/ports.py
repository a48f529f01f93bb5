"""The agents' default ports. Each number is used for TCP (HTTP) and for UDP (gossip, leader election)."""

from __future__ import annotations

from typing import Final

CANTAL_PORT: Final = 22682
VERWALTER_PORT: Final = 8379


def with_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
