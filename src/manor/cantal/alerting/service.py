"""Run alerting on one agent: poll the leader or evaluate the rules, and deliver notifications."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.cantal.alerting import recorded
from manor.cantal.alerting.alerts import Alert
from manor.cantal.alerting.announcements import AnnouncementLog
from manor.cantal.alerting.config import AlertsConfig, Receiver
from manor.cantal.alerting.evaluator import GroupEvaluator
from manor.cantal.alerting.failover import AlertingSnapshot, Poll, Replica
from manor.cantal.alerting.outbox import RETRY_S_MAX, Policy
from manor.cantal.alerting.problem_details import ProblemSource
from manor.cantal.alerting.receivers import ALERTMANAGER_RESEND_S, DeliveryFailed, Notification, send
from manor.cantal.alerting.rules import RuleFile, builtin_groups
from manor.cantal.fanout.cluster import Cluster, Member
from manor.cantal.fanout.messages import NodeRequest
from manor.cantal.integrations.integration import Inbox
from manor.cantal.promql.arrays import Labels
from manor.cantal.sources.readers import Tick
from manor.cantal.store.series import labels_of

BUILT_IN: Final = "built-in"  # in place of a file name
POLL_EVERY_S: Final = 2.0
FAST_FOLLOWERS: Final = 10  # the next ten poll half as often, and so on, which bounds the leader's load
POLL_EVERY_S_MAX: Final = 20.0
SKIP_UNREACHABLE_S: Final = 3.0
SKIP_OTHER_CONFIG_S: Final = 30.0
DELIVER_EVERY_S: Final = 0.5
_ANNOUNCE_EVERY_S: Final = 3.0

log = logging.getLogger(__name__)


class PollRequest(msgspec.Struct, frozen=True):
    """The payload of an `alerts` request. The response is a `AlertingSnapshot`, or empty if the digests differ."""

    config_digest: bytes
    handover: AlertingSnapshot | None = None


class Alerting:
    """Call `configure`, then `run`. Use from the event loop, except for `scan` and `samples`."""

    def __init__(
        self,
        cluster: Cluster,
        members: Callable[[], Sequence[Member]],
        own_url: str,
        cluster_name: str | None,
        problems: ProblemSource | None = None,
    ) -> None:
        self.replica = Replica(secrets.token_hex(8), time.monotonic)
        self.config = AlertsConfig()
        self.groups: list[GroupEvaluator] = []
        self._cluster = cluster
        self._members = members
        self._own_url = own_url
        self._problems = problems
        self._cluster_label = {"cluster": cluster_name} if cluster_name else {}
        self._wanted: tuple[AlertsConfig, Mapping[str, RuleFile]] = (self.config, {})
        self._announces_to: frozenset[str] = frozenset()
        self._reconfigured = asyncio.Event()
        self._digest = b""
        self._skip_until: dict[str, float] = {}
        self._inboxes: list[Inbox] = []
        self._counts: Counter[tuple[str, str]] = Counter()
        self._wall_offset = 0.0
        cluster.handlers["alerts"] = self._serve

    def configure(
        self, config: AlertsConfig, files: Mapping[str, RuleFile], announces_to: frozenset[str] = frozenset()
    ) -> None:
        """Apply a configuration. Rules and receivers that remain keep their state.

        `announces_to` has the keys of the receivers that also get deployments and rollbacks.
        """
        if (config, files) != self._wanted or announces_to != self._announces_to:
            self._wanted = config, files
            self._announces_to = announces_to
            self._reconfigured.set()

    async def run(self) -> None:
        while True:
            self._reconfigured.clear()
            self._apply(*self._wanted)
            receivers = {receiver.key: receiver for receiver in self.config.receivers}.values()
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(work) for work in (self._coordinate(), *map(self._deliver, receivers))]
                announced = (receiver for receiver in receivers if receiver.key in self._announces_to)
                tasks += [group.create_task(self._announce(receiver)) for receiver in announced]
                await self._reconfigured.wait()
                for task in tasks:
                    task.cancel()

    def _apply(self, config: AlertsConfig, files: Mapping[str, RuleFile]) -> None:
        self.config = config
        groups = [
            (BUILT_IN, replace(group, rules=enabled))
            for group in builtin_groups()
            if (enabled := tuple(rule for rule in group.rules if rule.name not in config.disable_rules))
        ] + [(name, group) for name, file in files.items() for group in file.groups]
        self._digest = hashlib.sha256(msgspec.json.encode([config, groups], order="sorted")).digest()
        blank = self._notification([])
        external = {"ExternalLabels": blank.external_labels, "ExternalURL": blank.external_url}
        self.groups = [
            GroupEvaluator(
                name, group, self._cluster, self.replica, external, self._problems if name == BUILT_IN else None
            )
            for name, group in groups
        ]
        rules = [compiled for group in self.groups for compiled in group.rules]
        for inbox in list(self._inboxes):
            inbox.end()
        self._inboxes += [compiled.inbox for compiled in rules]
        self._cluster.rewrite = partial(recorded.rewrite, names={one.rule.record or "ALERTS" for one in rules})
        self.replica.configure((one.key for one in rules), {one.key: self._policy(one) for one in config.receivers})
        self._skip_until.clear()

    def _policy(self, receiver: Receiver) -> Policy:
        if receiver.alertmanager:  # it does its own grouping
            return Policy(0, ALERTMANAGER_RESEND_S, receiver.send_resolved)
        return Policy(self.config.group_wait, self.config.repeat_interval, receiver.send_resolved)

    # -- leader election -----------------------------------------------------------------------------------------------

    async def _coordinate(self) -> None:
        evaluators: list[asyncio.Task[None]] = []
        started = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            while True:
                if time.monotonic() - started < SKIP_OTHER_CONFIG_S:  # a new configuration may still be spreading
                    self._skip_until.clear()
                was_leader, election = self.replica.is_leader, self.replica.elect(self._candidates())
                with contextlib.suppress(StopIteration):
                    poll = next(election)
                    while True:
                        poll = election.send(await self._poll(poll))
                if self.replica.is_leader != was_leader:
                    log.info("alerting.role role=%s", "standby" if was_leader else "leader")
                    for task in evaluators:
                        task.cancel()
                    evaluators = [] if was_leader else [tasks.create_task(group.run()) for group in self.groups]
                rank = len(self._lower_peers())
                await asyncio.sleep(min(POLL_EVERY_S * (1 + rank // FAST_FOLLOWERS), POLL_EVERY_S_MAX))

    def _lower_peers(self) -> dict[str, Member]:
        own = self._cluster.identity.id
        return {one.id: one for one in self._members() if one.id < own and one.available and one.address}

    def _candidates(self) -> list[str]:
        self._skip_until = {peer: until for peer, until in self._skip_until.items() if until > time.monotonic()}
        return sorted(self._lower_peers().keys() - self._skip_until.keys())

    async def _poll(self, poll: Poll) -> AlertingSnapshot | None:
        member = self._lower_peers().get(poll.peer)  # it may have been declared dead during this round
        payload = msgspec.msgpack.encode(PollRequest(self._digest, poll.handover))
        response = await self._cluster.request(member, NodeRequest(kind="alerts", payload=payload)) if member else None
        if isinstance(response, bytes):
            with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                return msgspec.msgpack.decode(response, type=AlertingSnapshot)
        self._skip_until[poll.peer] = time.monotonic() + (
            SKIP_UNREACHABLE_S if response is None else SKIP_OTHER_CONFIG_S
        )
        return None

    def _serve(self, request: NodeRequest) -> bytes:
        try:
            poll = msgspec.msgpack.decode(request.payload, type=PollRequest)
        except (msgspec.DecodeError, UnicodeError):
            return b""
        return msgspec.msgpack.encode(self.replica.serve(poll.handover)) if poll.config_digest == self._digest else b""

    # -- notifications -------------------------------------------------------------------------------------------------

    async def _deliver(self, receiver: Receiver) -> None:
        key = receiver.key
        outbox = self.replica.outboxes[key]
        while True:
            await asyncio.sleep(DELIVER_EVERY_S)
            if key not in self.replica.sends_to:
                continue
            self.replica.track()
            more_expected = bool(outbox.log.unsent) and is_settling(self._members(), outbox.policy.wait_s)
            if message := outbox.due(time.monotonic(), more_expected=more_expected):
                if await self._send(receiver, message) is None:
                    outbox.delivered(message, time.monotonic())
                else:
                    outbox.failed(time.monotonic())

    async def _announce(self, receiver: Receiver) -> None:
        """Send one message for each deployment and rollback, in their order."""
        outbox = self.replica.outboxes[receiver.key]
        empty = AnnouncementLog(since=int(time.time() * 1000))
        while self._problems is not None:
            started = AnnouncementLog(since=int(time.time() * 1000))  # earlier than `empty` if the clock was ahead
            outbox.log.releases = started.merged(outbox.log.releases or empty)
            await asyncio.sleep(_ANNOUNCE_EVERY_S)
            if receiver.key not in self.replica.sends_to:
                continue
            listed = await asyncio.to_thread(self._problems.fetch_announcements)
            while receiver.key in self.replica.sends_to and (unsent := (outbox.log.releases or empty).unsent(listed)):
                alert = unsent[0].as_alert(unsent[0].at / 1000 - time.time() + time.monotonic())
                if await self._send(receiver, [alert]) is not None:
                    await asyncio.sleep(RETRY_S_MAX)
                    break
                outbox.log.releases = (outbox.log.releases or empty).with_sent(unsent[0])

    async def _send(self, receiver: Receiver, alerts: Sequence[Alert]) -> str | None:
        """Send a message and return the error, if any."""
        try:
            await send(receiver, self._notification(alerts))
        except DeliveryFailed as error:
            self._counts[receiver.name, "failed"] += 1
            log.warning("alerting.delivery_failed receiver=%s reason=%s", receiver.name, error)
            return str(error)
        self._counts[receiver.name, "sent"] += 1
        log.info("alerting.delivered receiver=%s alerts=%d", receiver.name, len(alerts))
        return None

    async def send_test(self, only: Receiver | None = None) -> list[dict[str, str | None]]:
        """Send a test alert from this agent to one receiver or all, and return each one's error."""
        now = time.monotonic()
        receivers = self._wanted[0].receivers if only is None else (only,)
        labels = (("alertname", "TestAlert"), ("instance", self._cluster.identity.name), ("severity", "info"))
        alert = Alert(labels, now, annotations={"summary": "this is only a test"}, expr="up", fired_at=now)
        errors = await asyncio.gather(*(self._send(receiver, [alert]) for receiver in receivers))
        return [{"receiver": receiver.name, "error": error} for receiver, error in zip(receivers, errors, strict=True)]

    def _notification(self, alerts: Sequence[Alert]) -> Notification:
        url = (self.config.external_url or self._own_url).rstrip("/")
        labels = self._cluster_label | self.config.external_labels
        return Notification(list(map(self.on_wall_clock, alerts)), url, labels, self._cluster.identity.name)

    def on_wall_clock(self, alert: Alert) -> Alert:
        offset = time.time() - time.monotonic()
        if abs(offset - self._wall_offset) > 1:  # otherwise keep it, so that an alert's start does not jitter
            self._wall_offset = offset
        return alert.shifted(self._wall_offset)

    # -- in the scan thread --------------------------------------------------------------------------------------------

    def scan(self, tick: Tick) -> None:
        for inbox in list(self._inboxes):
            if not inbox.scan(tick):
                self._inboxes.remove(inbox)

    def samples(self) -> Iterator[tuple[Labels, float]]:
        job = {"job": "cantal"}
        yield labels_of("cantal_alerting_leader", job), float(self.replica.is_leader)
        yield labels_of("cantal_rules_failing", job), sum(bool(one.error) for one in list(self.replica.rules.values()))
        for (receiver, result), count in dict(self._counts).items():
            yield labels_of("cantal_notifications_total", job, receiver=receiver, result=result), float(count)


def is_settling(members: Sequence[Member], wait_s: float) -> bool:
    """Return whether gossip is still discovering failures, whose alerts belong in the same message."""
    return any(one.state == "suspect" or (one.state == "dead" and one.state_age_s < wait_s) for one in members)
