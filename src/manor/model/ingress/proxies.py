"""The proxies in front of the ingress that may tell a client's address and scheme. No I/O."""

from __future__ import annotations

import ipaddress
from typing import Final

import msgspec

PROXIES_FILE: Final = "/etc/manor/proxies.json"
# Published at https://www.cloudflare.com/ips/
CLOUDFLARE: Final = (
    "103.21.244.0/22", "103.22.200.0/22", "103.31.4.0/22", "104.16.0.0/13", "104.24.0.0/14", "108.162.192.0/18",
    "131.0.72.0/22", "141.101.64.0/18", "162.158.0.0/15", "172.64.0.0/13", "173.245.48.0/20", "188.114.96.0/20",
    "190.93.240.0/20", "197.234.240.0/22", "198.41.128.0/17", "2400:cb00::/32", "2405:8100::/32", "2405:b500::/32",
    "2606:4700::/32", "2803:f800::/32", "2a06:98c0::/29", "2c0f:f248::/32",
)  # fmt: skip


class TrustedProxies(msgspec.Struct, frozen=True, kw_only=True):
    """`sources`: address ranges, or `cloudflare`. `serial` orders the changes in the cluster record."""

    sources: tuple[str, ...] = ()
    proxy_protocol: bool = False
    serial: int = 0

    def __post_init__(self) -> None:
        self.ranges()  # they become part of nginx.conf

    def ranges(self) -> list[str]:
        return sorted({network for source in self.sources for network in _ranges_of(source)})


def _ranges_of(source: str) -> tuple[str, ...]:
    if source == "cloudflare":
        return CLOUDFLARE
    try:
        if "%" not in source:  # an IPv6 zone may hold any text
            return (str(ipaddress.ip_network(source)),)
    except ValueError:
        pass
    raise ValueError(f"{source[:80]!r} is not an address range; write `10.0.0.0/24`, `10.0.0.7` or `cloudflare`")


def parse_proxies(text: str) -> TrustedProxies:
    """Parse `none`, or a comma-separated list of sources that may include `proxy-protocol`. Raises ValueError."""
    words = [word.strip() for word in text.lower().split(",")]
    if words == ["none"]:
        return TrustedProxies()
    sources = tuple(sorted(set(words) - {"proxy-protocol"}))
    if not sources:
        raise ValueError("`proxy-protocol` needs the proxies' addresses too, as in `10.0.0.0/24,proxy-protocol`")
    return TrustedProxies(sources=sources, proxy_protocol="proxy-protocol" in words)


def client_directives(proxies: TrustedProxies) -> str:
    """Return the directives that set `$remote_addr`, `$client_scheme` and `$known_scheme`.

    The last is empty if a proxy does not send the scheme.
    """
    if not (ranges := proxies.ranges()):
        return 'map "" $client_scheme { default $scheme; } map "" $known_scheme { default $scheme; }'
    if proxies.proxy_protocol:  # such a proxy passes on the client's own headers
        header, scheme_map = "proxy_protocol", "$proxy_protocol_server_port $told_scheme { 80 http; 443 https; }"
    else:
        header, scheme_map = "X-Forwarded-For", "$http_x_forwarded_proto $told_scheme { ~*^https https; ~*^http http; }"
    lines = [
        *(f"set_real_ip_from {network};" for network in ranges),
        f"real_ip_header {header}; real_ip_recursive on;",
        f"geo $realip_remote_addr $from_proxy {{ default 0; {' '.join(f'{network} 1;' for network in ranges)} }}",
        f"map {scheme_map}",
        "map $from_proxy $known_scheme { 1 $told_scheme; default $scheme; }",
        'map $known_scheme $client_scheme { "" $scheme; default $known_scheme; }',
        'map $uri $is_no_challenge { default 1; "~^/\\.well-known/acme-challenge/" ""; }',
        "map $known_scheme $needs_https { http $is_no_challenge; }",
        "keepalive_timeout 16m;  # longer than proxies keep idle connections",
    ]
    return "\n".join(lines)
