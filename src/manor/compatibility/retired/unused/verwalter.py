"""Released names of `manor.verwalter` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from manor.model.rules.nodes import Node
from manor.model.schedule import Envelope
from manor.verwalter.ingress.access_log import Batch
from manor.verwalter.ingress.locations import http_variables
from manor.verwalter.ingress.metrics import _group_lines, _split_lines
from manor.verwalter.ingress.plan import IngressPlan
from manor.verwalter.render.own_volumes import OwnVolumesWriter
from manor.verwalter.scheduler.roles.ports import PortAllocator


def http_definitions(plan: IngressPlan) -> Iterator[str]:
    return http_variables()


def want(self: OwnVolumesWriter, envelope: Envelope, *, has_peers: bool = False) -> None:
    self.want_pins(envelope)


def parse_lines(block: bytes) -> tuple[Mapping[bytes, int], Batch, bytes]:
    """Split lines `HEAD<tab>TEXT`. Returns the count of each head, the texts by service, and an unfinished line."""
    heads, texts, rest = _split_lines(block)
    return *_group_lines(heads, texts), rest


def taken(self: PortAllocator, node: Node, role: str, key: str) -> set[int]:
    """Return a node's ports that are reserved, used by other daemons, or recently freed."""
    self._update_index()
    return self._taken(node, (role, key))
