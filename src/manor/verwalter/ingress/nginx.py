"""Generate nginx.conf for the ingress. No I/O.

Upstreams are virtual IPs, so deployments and failures need no reload. Every value that reaches the text is a number or
was matched against a pattern when the plan was decoded, so no user text can add a directive.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from manor.lithos.process_config import IngressPort
from manor.verwalter.ingress.locations import domain_locations, http_definitions
from manor.verwalter.ingress.plan import IngressPlan as IngressPlan
from manor.verwalter.ingress.routes import Route
from manor.verwalter.ingress.upstreams import TRIES as TRIES
from manor.verwalter.ingress.upstreams import Upstreams, servers

PLAN_FILE: Final = "plan.json"
STATUS_FILE: Final = "status.json"
STREAM_MODULE: Final = Path("/usr/lib/nginx/modules/ngx_stream_module.so")


class Listener(NamedTuple):
    address: str
    port: int
    udp: bool = False

    def __str__(self) -> str:
        return f"{'[::]' if self.address == '::' else self.address}:{self.port}{' udp' * self.udp}"


def listeners_of(route: Route) -> list[Listener]:
    addresses = ["127.0.0.1"] if route.loopback else ["0.0.0.0", "::"]
    return [
        Listener(one, port, route.udp) for port in ((80, 443) if route.domain else (route.port,)) for one in addresses
    ]


def public_ports(plan: IngressPlan, available: Collection[Listener]) -> list[IngressPort]:
    """The ports that nginx holds on all addresses, for lithos to open in the firewall."""
    ports = (
        IngressPort(
            service=route.service,
            protocol="udp" if route.udp else "tcp",
            port=listener.port,
            target=None if route.is_http else route.target,
        )
        for route in plan.routes
        for listener in listeners_of(route)
        if listener.address == "0.0.0.0" and listener in available
    )
    return list(dict.fromkeys(ports))


_MAIN: Final = """\
daemon off;
pid nginx.pid;
error_log stderr error;
worker_processes auto;
worker_shutdown_timeout 24h;  # WebSockets and TCP connections outlive a reload
events { worker_connections 8192; }
"""
_HTTP: Final = """\
server_tokens off;
server_names_hash_bucket_size 512;
server_names_hash_max_size 65536;
client_body_temp_path body;
proxy_temp_path proxy;
fastcgi_temp_path unused;
uwsgi_temp_path unused;
scgi_temp_path unused;
access_log off;
client_max_body_size 1g;
ssl_protocols TLSv1.2 TLSv1.3;
ssl_ciphers ECDHE+AESGCM:ECDHE+CHACHA20;
ssl_session_cache shared:sessions:10m;
ssl_session_tickets off;
map $http_upgrade $connection_header { default upgrade; "" ""; }
map $http_host $host_header { default $http_host; "" $host; }
proxy_http_version 1.1;
proxy_request_buffering off;
proxy_max_temp_file_size 0;
proxy_buffer_size 16k;
proxy_buffers 16 16k;
proxy_connect_timeout 1s;
proxy_read_timeout 24h;
proxy_send_timeout 24h;
proxy_next_upstream_timeout 10s;
proxy_set_header Host $host_header;
proxy_set_header Upgrade $http_upgrade;
proxy_set_header Connection $connection_header;
proxy_set_header X-Real-IP $remote_addr;
proxy_set_header X-Forwarded-For $remote_addr;
proxy_set_header X-Forwarded-Proto $scheme;
proxy_set_header X-Forwarded-Host $host_header;
""" + "".join(
    f'proxy_set_header {name} "";\n'
    for name in (
        "Forwarded",
        "Proxy",
        *map("X-Forwarded-{}".format, ("Port", "Prefix", "Protocol", "Scheme", "Server", "Ssl")),
    )
)


def render(plan: IngressPlan, available: Collection[Listener], certificate_files: Mapping[str, str]) -> str:
    """The whole file, using only the available listeners. Paths are relative to nginx's prefix."""
    http, streams = "\n".join(_http(plan, available, certificate_files)), "\n".join(_streams(plan, available))
    text = f"{_MAIN}http {{\n{_HTTP}{http}\n}}\n"
    return f"load_module {STREAM_MODULE};\n{text}stream {{\n{streams}\n}}\n" if streams else text


def _http(plan: IngressPlan, available: Collection[Listener], certificate_files: Mapping[str, str]) -> Iterator[str]:
    routes = [route for route in plan.routes if route.is_http]
    listeners = sorted({one for route in routes for one in listeners_of(route) if one in available})

    def server(port: int, domain: str | None, body: str) -> str:
        options = "" if domain else f" default_server backlog=4096{' ssl http2' * (port == 443)}"
        listen = "".join(f"listen {one}{options}; " for one in listeners if one.port == port)
        return f"server {{ {listen}server_name {domain or '_'}; {body} }}" if listen else ""

    challenge = ""
    if plan.thumbprint:
        path = r'"^/\.well-known/acme-challenge/([A-Za-z0-9_-]+)$"'
        challenge = f'location ~ {path} {{ default_type text/plain; return 200 "$1.{plan.thumbprint}"; }}'
    by_domain: dict[str | None, list[Route]] = {}
    for route in routes:
        by_domain.setdefault(route.domain, []).append(route)
    upstreams = Upstreams(plan.addresses)
    bodies = {domain: domain_locations(plan, shared, upstreams) for domain, shared in by_domain.items()}
    yield from upstreams.definitions()
    yield from http_definitions(plan)
    for domain, body in bodies.items():
        if domain is None:
            continue
        file = certificate_files.get(domain)
        tls = f"ssl_certificate {file}; ssl_certificate_key {file};"
        secure = server(443, domain, f"{tls} {challenge} {body}") if file else ""
        yield secure
        plain = "location / { return 308 https://$host$request_uri; }" if secure else body
        yield server(80, domain, f"{challenge} {plain}")
    yield server(80, None, bodies.get(None, "return 404;"))
    yield server(443, None, "ssl_reject_handshake on; return 404;")


def _streams(plan: IngressPlan, available: Collection[Listener]) -> Iterator[str]:
    for index, route in enumerate(plan.routes):
        # With reuseport, all datagrams of a client reach the same worker.
        listen = "".join(f"listen {one}{' reuseport' * one.udp}; " for one in listeners_of(route) if one in available)
        if listen and not route.is_http:
            timeouts = f"proxy_connect_timeout 1s; proxy_timeout {'30s' if route.udp else '24h'};"
            yield f"upstream route{index} {{ {servers(plan.addresses[route.service], route.target)}}}"
            yield f"server {{ {listen}{timeouts} proxy_pass route{index}; }}"
