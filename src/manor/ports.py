"""The agents' default ports. Each number is used for TCP (HTTP) and for UDP (gossip, leader election)."""

from __future__ import annotations

from typing import Final

CANTAL_PORT: Final = 22682
VERWALTER_PORT: Final = 8379
RSYNC_PORT: Final = VERWALTER_PORT - 1  # TCP only


def with_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
