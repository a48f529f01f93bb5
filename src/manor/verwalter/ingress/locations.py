"""Generate the `location` blocks of a domain from its routes. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.verwalter.ingress.plan import IngressPlan
from manor.verwalter.ingress.routes import Route
from manor.verwalter.ingress.upstreams import Upstreams


def http_definitions(plan: IngressPlan) -> Iterator[str]:
    """What the locations need in the `http` block."""
    yield from ()


def domain_locations(plan: IngressPlan, routes: Sequence[Route], upstreams: Upstreams) -> str:
    """The body of the `server` blocks for the routes of one domain, or for the route of a published port 80."""
    route = routes[0]
    return f"location / {{ {upstreams.forward(route.service, route.target)} }}"
