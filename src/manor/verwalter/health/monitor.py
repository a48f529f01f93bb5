"""Evaluate cluster health in the daemon: gather a snapshot, query cantal, publish the `manor_problem` series.

Nothing is stored, so a new leader has to see a slow crash loop again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final

from manor.cantal.query_client import CantalError, Client
from manor.host.kernel.prometheus import Gauge
from manor.model.health.instance_history import History, observe
from manor.model.health.problems import find_problems
from manor.model.health.snapshot import HealthSnapshot
from manor.model.health.usage import QUERIES, Usage
from manor.model.health.volume_checks import find_written_copies
from manor.model.reports import Reports
from manor.model.responses import CertificateInfo, Problem, Problems, Status
from manor.model.views.listings import describe_nodes, describe_roles, list_instances
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.election.node import Node
from manor.verwalter.scheduler.input import list_members

log = logging.getLogger(__name__)

EVALUATE_EVERY_S: Final = 2.0
CPU_SHARE_MAX: Final = 0.02  # large clusters are evaluated less often
USAGE_EVERY_S: Final = 10.0
USAGE_RETRY_S: Final = 2.0
USAGE_TIMEOUT_S: Final = 5.0
USAGE_VALID_MS: Final = 30_000  # a complete result outlives a slow response or two


class HealthMonitor:
    def __init__(
        self,
        node: Node,
        reports: Reports,
        status: Callable[[], Status],
        cantal_url: str,
        certificates: Callable[[], list[CertificateInfo]] = list,
    ) -> None:
        self._node, self._reports, self._status = node, reports, status
        self._certificates = certificates
        self._cantal = Client(cantal_url, timeout=USAGE_TIMEOUT_S)
        self._history: History = {}
        self._problems: list[Problem] = []
        self._cpu_s = 0.0
        self._usage = Usage()
        self._usage_due_at = float("-inf")
        self._querying = asyncio.Lock()

    async def run(self) -> None:
        """Publish problems until cancelled: on the leader, and on every node while there is none."""
        label_names = ["kind", "role", "node", "severity"]
        gauge = Gauge("manor_problem", "1 while the problem exists.", label_names, multiprocess_mode="livemostrecent")
        published: set[tuple[str, ...]] = set()
        async with self._cantal:
            while True:
                await asyncio.sleep(max(EVALUATE_EVERY_S, self._cpu_s / CPU_SHARE_MAX))
                try:
                    await self._update()
                except Exception:  # a bug in a check must not stop scheduling; /v1/problems then responds with 500
                    log.exception("health.failed")
                present = {
                    (problem.kind, problem.role or "", problem.node or "", problem.severity)
                    for problem in self._problems
                }
                for labels in present ^ published:
                    gauge.labels(*labels).set(labels in present)  # a series cannot be removed from the shared files
                published = set(present)

    async def _update(self) -> None:
        if self._node.is_leader:
            await self._refresh_usage()
        if self._node.is_leader or self._node.election.leader is None:
            await self.evaluate()
        else:
            self._history, self._problems = {}, []

    async def evaluate(self) -> Problems:
        """Compute the problems now, from this node's view."""
        node = self._node
        if node.is_leader and not self._is_recent(self._usage):
            await self._refresh_usage()
        began, now = time.thread_time(), node.outside.wall_ms()
        envelope = node.transport.stable or node.transport.last_known
        schedule = decode_schedule(envelope)
        members = list_members(node, self._reports)
        nodes = describe_nodes(members, schedule, ["sandboxes"])
        instances = list_instances(schedule, nodes)
        self._history = observe(self._history, instances, now, now if envelope is None else envelope.timestamp)
        heard_offsets = node.clock_offsets_ms()
        reported_offsets = {id: self._reports.clock_offsets_ms.get(id, 0) for id in self._reports.latest}
        snapshot = HealthSnapshot(
            now=now,
            status=self._status(),
            nodes=nodes,
            from_leader=node.is_leader,
            schedule=None if envelope is None else schedule,
            roles=describe_roles(schedule, nodes, instances),
            instances=instances,
            certificates=self._certificates(),
            history=self._history,
            usage=self._usage,
            clock_offsets_ms=(reported_offsets if node.is_leader else {}) | heard_offsets,
            heard_clocks=frozenset(heard_offsets),
            leader_skew_ms=node.clocks.announced_skew_ms(node.election.leader or ""),
            written_copies=find_written_copies(members),
        )
        self._problems = find_problems(snapshot, self._problems)
        self._cpu_s = time.thread_time() - began
        return Problems(at=now, problems=self._problems)

    def _is_recent(self, usage: Usage) -> bool:
        return abs(self._node.outside.wall_ms() - usage.at) < USAGE_VALID_MS

    async def _refresh_usage(self) -> None:
        async with self._querying:
            if time.monotonic() < self._usage_due_at:
                return
            usage, before = Usage(at=self._node.outside.wall_ms()), self._usage
            await asyncio.gather(*(self._query(name, usage) for name in QUERIES))
            is_worse = before.error is None and (usage.error is not None or not usage.missing <= before.missing)
            if not (is_worse and self._is_recent(before)):
                self._usage = usage
            self._usage_due_at = time.monotonic() + (USAGE_EVERY_S if usage.error is None else USAGE_RETRY_S)

    async def _query(self, name: str, usage: Usage) -> None:
        try:
            result = await self._cantal.query(QUERIES[name])
        except CantalError as error:
            usage.error = str(error)
        else:
            usage.add(name, result, (node.name for node in result.missing))
