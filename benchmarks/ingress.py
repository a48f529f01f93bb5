"""Requests through the ingress, with metrics and access log, against a minimal nginx proxy with keep-alive and no log.

Both forward to the same nginx on loopback; `service_network` measures the virtual IP separately.
The ingress reuses no connection for a POST, so that is also compared with nginx's default, which reuses none.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial

from benchmarks.measure import Row, Size, in_turn
from manor.ingress.runner import NGINX
from manor.model.ingress.routes import parse_domain
from tests.ingress.nginx import Ingress
from tests.waiting import wait_until

SERVERS = {
    "backend": 'server { listen 127.0.0.2:8000; return 200 "hello"; }',
    "peer": """
        upstream app { server 127.0.0.2:8000; keepalive 64; }
        proxy_http_version 1.1;
        proxy_set_header Connection "";
        proxy_set_header Host $host;
        proxy_set_header X-Forwarded-For $remote_addr;
        proxy_set_header X-Forwarded-Proto $scheme;
        server { listen 127.0.0.1:81; location / { proxy_pass http://app; } }
        server { listen 127.0.0.1:82; location / { proxy_pass http://127.0.0.2:8000; } }
    """,
}


def run(size: Size) -> Iterable[Row]:
    with Ingress() as ingress:
        for name, text in SERVERS.items():
            config = f"daemon off; pid {name}.pid; worker_processes auto; events {{}} http {{ access_log off; {text} }}"
            (ingress.directory / f"{name}.conf").write_text(config)
            ingress.spawn(NGINX, "-p", ingress.directory, "-c", f"{name}.conf")
        releases = {"shop/web": ["127.0.1.1", "127.0.1.2"]}
        ingress.serve([parse_domain("shop.test:8000", "shop/web")], release_addresses=releases)
        post = ingress.directory / "post.lua"
        post.write_text('wrk.method = "POST"; wrk.body = "a=1"')
        wait_until(lambda: all(ingress.request("shop.test", port=port) == (200, "hello") for port in (80, 81)))

        def request_us(port: int, *options: str) -> float:
            url = f"http://127.0.0.1:{port}/"
            text = ingress.network.run("wrk", "-t1", "-c32", "-d1s", "-H", "Host: shop.test", *options, url)
            assert size is Size.SMALL or "Non-2xx" not in text, text
            return 1e6 / max(1.0, float(re.findall(r"Requests/sec: *(\S+)", text)[0]))

        runs = 11 if size is Size.FULL else 1
        ours, peers = in_turn(runs, partial(request_us, 80), partial(request_us, 81))
        yield Row("time per request at full load", ours, "µs", "plain nginx", peers, at_most=1.15)
        ours, reusing, peers = in_turn(runs, *(partial(request_us, port, f"-s{post}") for port in (80, 81, 82)))
        yield Row("the same for a POST", ours, "µs", "plain nginx", peers, at_most=1.15)
        yield Row("  beside one that reuses connections", ours, "µs", "nginx with keep-alive", reusing)
