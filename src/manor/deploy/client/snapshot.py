"""The cluster at one moment, as a condition sees it.

Each request is a round trip through SSH, so a part is fetched only when it is read, and only once. A part that the
node cannot give raises ClientError, and is never empty instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from types import SimpleNamespace
from typing import Any, Protocol, TypeVar, cast, overload
from urllib.parse import quote

import msgspec

from manor.deploy.client.responses import Responses
from manor.deploy.client.wait import Unknown, retry
from manor.http.client import Client, Refused
from manor.model.responses import InstanceInfo, Kind, NodeInfo, Problem, RoleInfo, Status
from manor.model.rules.majority import describe_lost_majority
from manor.model.schedule_parts import Schedule, ScheduleResponse
from manor.model.views.services import ClusterServices

T = TypeVar("T")


class NoLeader(Unknown):
    """The node that responds has no leader, so what it knows may be out of date."""


class _Agent(Protocol):
    """A client or a connection."""

    def get(self, path: str, into: type[T]) -> T: ...


def fetch_schedule(agent: _Agent) -> Schedule:
    """Return the node's schedule. Raises ClientError, with status 404 if it has none yet."""
    return agent.get("/v1/schedule", ScheduleResponse).schedule


def fetch_schedule_or_empty(agent: _Agent) -> Schedule:
    """Return the node's schedule, which is empty in a cluster that is too new to have one."""
    try:
        return fetch_schedule(agent)
    except Refused as error:
        if error.status != 404:
            raise
        return Schedule()


class ClusterView(ClusterServices, frozen=True):
    """The cluster as a client reads it."""

    @classmethod
    def fetch(cls, agent: Client) -> ClusterView:
        """Return the view of one snapshot, whether or not the node has a leader."""
        return retry(lambda: ClusterSnapshot(agent).view, agent=agent)


class ClusterSnapshot:
    """`now` is the monotonic time, and `waited_s` the time since the wait began."""

    def __init__(self, agent: Client, now: float = 0.0, waited_s: float = 0.0) -> None:
        self.now = now
        self.waited_s = waited_s
        self.forwarded_to: str | None = None  # while that node has not responded
        self._agent = agent
        self._responses = Responses(agent)
        self._is_led = False  # as shown by a part that has been read

    @classmethod
    def of(cls, responses: Mapping[str, Any], now: float = 0.0, waited_s: float = 0.0) -> ClusterSnapshot:
        """Return a snapshot with these responses, by path."""

        def fetch(path: str, into: Any = Any) -> Any:
            return msgspec.convert(msgspec.to_builtins(responses[path]), into)

        return cls(cast(Client, SimpleNamespace(get=fetch)), now, waited_s)

    @overload
    def get(self, path: str, into: type[T]) -> T: ...
    @overload
    def get(self, path: str, into: Any = ...) -> Any: ...
    def get(self, path: str, into: Any = Any) -> Any:
        return self._responses.get(path, into)

    def read_ahead(self, *paths: str) -> None:
        """Request in one round trip the parts that a condition is sure to read."""
        self._responses.read_ahead(paths)

    def get_from(self, node: str, path: str, into: type[T]) -> T:
        """Return the response of another node, to which the queried one forwards the request."""
        self.forwarded_to = node
        response = self.get(f"{path}?node={quote(node)}", into)
        self.forwarded_to = None
        return response

    @cached_property
    def view(self) -> ClusterView:
        return ClusterView(self.schedule, self.nodes)

    @property
    def schedule(self) -> Schedule:
        return self._get_scheduled("/v1/schedule", ScheduleResponse).schedule

    @property
    def roles(self) -> dict[str, RoleInfo]:
        return self._get_scheduled("/v1/roles", dict[str, RoleInfo])

    @property
    def nodes(self) -> dict[str, NodeInfo]:
        return self._get_nodes("/v1/nodes")

    @property
    def brief_nodes(self) -> dict[str, NodeInfo]:
        """The nodes, without the sandboxes, instances, roles and jobs of their reports."""
        return self._get_nodes("/v1/nodes?brief=1")

    @property
    def instances(self) -> list[InstanceInfo]:
        return self.get("/v1/instances", list[InstanceInfo])

    @cached_property
    def problems(self) -> list[Problem]:
        from manor.deploy.client.problems import fetch_problems

        problems = fetch_problems(self._agent).problems
        self._is_led |= not any(problem.kind == Kind.NO_LEADER or problem.subject == "leader" for problem in problems)
        return problems

    @property
    def status(self) -> Status:
        return self.get("/v1/status", Status)

    def require_leader(self, consequence: str = "") -> None:
        """Raise NoLeader unless the node that responds has one. It sends no request if another part shows that."""
        if not self._is_led and self.status.leader is None:
            raise self.explain_no_leader(consequence)

    def explain_no_leader(self, consequence: str = "") -> NoLeader:
        """Return the error of a node without a leader: it names those that a majority lacks, or else that node."""
        nodes = {} if self.status.partition.majority else self.brief_nodes
        missing = sorted(name for name, node in nodes.items() if node.state != "alive" and not node.is_self)
        queried = self.status.hostname
        what = f"{', '.join(missing)} to rejoin the cluster" if missing else f"manor on {queried} to be ready"
        cause = describe_lost_majority(missing, queried)
        return NoLeader(what, text=f"{consequence}: {cause}" if consequence else cause)

    def _get_nodes(self, path: str) -> dict[str, NodeInfo]:
        nodes = self.get(path, dict[str, NodeInfo])
        self._is_led |= all(node.state == "alive" and node.report for node in nodes.values())  # only a leader has all
        return nodes

    def _get_scheduled(self, path: str, into: type[T]) -> T:
        try:
            return self.get(path, into)
        except Refused as error:
            if error.status == 404:  # a node that has just joined, or lost its data
                raise Unknown("the first schedule", text=str(error)) from error
            raise
