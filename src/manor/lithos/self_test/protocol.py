"""The messages of `lithos_cmd --self-test`, one JSON object on a line. The end of its input ends the test."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from manor.host.lithos_files.field_types import COMMAND_PREFIX
from manor.model.network.service_map import ClusterNode, ServiceMap

SANDBOX: Final = "_self-test"
ENTRY: Final = f"{COMMAND_PREFIX}probe"
NETWORKS: Final = ("self-test",)
DECLARED_PORT: Final = 7000
UNDECLARED_PORT: Final = 7001


class Check(StrEnum):
    CONTAINER = "container"
    VOLUME = "volume"
    NAMES = "names"
    NETWORK = "network"
    DECLARED_PORT = "declared port"
    UNDECLARED_PORT = "undeclared port"
    PUBLISHED_PORT = "published port"


class Outcome(StrEnum):
    FAILED = "failed"  # ordinary services cannot work
    WARNING = "warning"  # some cannot, and the administrator may intend that
    SKIPPED = "skipped"


class CheckResult(msgspec.Struct, frozen=True):
    """A check that did not pass, and what was observed."""

    check: Check
    outcome: Outcome
    text: str
    peer: str | None = None  # the node that was not reached


class Describe(msgspec.Struct, frozen=True, tag=True):
    """Request a `View` of these nodes."""

    nodes: list[str]


class View(msgspec.Struct, frozen=True, kw_only=True):
    """What the test's services must fit in with.

    Attributes:
        nodes: from the node's service map; None if it has no map.
        numbers, ports: the virtual IPs and node ports that are taken.
        no_network: why the network cannot be tested on this node.
        patience_s: how long to wait for a response from it, under its present load.
    """

    nodes: dict[str, ClusterNode] | None = None
    tunnel_port: int | None = None
    numbers: list[int] = []
    ports: list[int] = []
    no_network: str | None = None
    patience_s: float = 0.0


class Start(msgspec.Struct, frozen=True, tag=True):
    """Start the container. `services` has one service on each node of the test; None leaves the network alone."""

    services: ServiceMap | None


class Probe(msgspec.Struct, frozen=True, tag=True):
    """Connect to the test's containers. `addresses`: theirs, by node."""

    addresses: dict[str, str]
    patience_s: float


class Result(msgspec.Struct, frozen=True):
    """The response to `Start` and `Probe`. `address`: of a container that others can probe."""

    findings: list[CheckResult]
    address: str | None = None


Request = Describe | Start | Probe
