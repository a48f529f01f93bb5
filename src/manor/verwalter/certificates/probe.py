"""Try the HTTP-01 challenge ourselves before the CA does. It picks any one address, so every address must answer."""

from __future__ import annotations

import asyncio
import errno
import secrets
import socket
from typing import Final

import aiohttp

TIMEOUT_S: Final = 5.0


async def resolve(domain: str) -> list[str]:
    found = await asyncio.get_running_loop().getaddrinfo(domain, None, type=socket.SOCK_STREAM)
    return sorted({str(address_info[4][0]) for address_info in found})


async def find_obstacle(domain: str, thumbprint: str, port: int) -> str | None:
    """Return why a challenge for the domain would fail, or None."""
    try:
        addresses = await resolve(domain)
    except (OSError, UnicodeError):
        return "it does not resolve in DNS"
    token = secrets.token_urlsafe(32)
    expected = f"{token}.{thumbprint}".encode()

    async def probe(address: str) -> str | None:
        host = f"[{address}]" if ":" in address else address
        url = f"http://{host}:{port}/.well-known/acme-challenge/{token}"
        try:
            async with session.get(url, headers={"Host": domain}, allow_redirects=False) as response:
                if response.status == 200 and await response.content.readexactly(len(expected)) == expected:
                    return None
        except asyncio.IncompleteReadError:
            pass  # a shorter body is a wrong one too
        except (aiohttp.ClientError, OSError) as error:
            if ":" in address and getattr(error, "errno", None) in (errno.ENETUNREACH, errno.EADDRNOTAVAIL):
                return None  # this node has no IPv6, which says nothing about that address
            return f"its address {address} does not respond on port {port}"
        return f"its address {address} is not this cluster's ingress"

    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_S)) as session:
        return ", ".join(filter(None, await asyncio.gather(*map(probe, addresses)))) or None
