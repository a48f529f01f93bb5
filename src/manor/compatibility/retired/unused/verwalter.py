"""Released names of `manor.verwalter` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Iterator

from manor.verwalter.ingress.locations import http_variables
from manor.verwalter.ingress.plan import IngressPlan


def http_definitions(plan: IngressPlan) -> Iterator[str]:
    return http_variables()
