"""Leader election and state replication for alerting. No I/O.

Among the agents with the same alerting configuration, the reachable one with the lowest machine id leads: it evaluates
the rules and sends. Every other agent polls it and copies its state, so `for` timers and the notification log survive a
failover. There is no quorum, by design: each side of a network partition has a leader, because a duplicate notification
is better than a lost one.

An agent that gets a new leader, or a restarted one, first hands over its own state. If the leader cannot reach a
receiver, the next agent sends to that receiver, and then a third.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from manor.cantal.alerting.alerts import Alerts, RuleState, shifted
from manor.cantal.alerting.outbox import NotificationLog, Outbox, Policy

SENDERS_MAX: Final = 3


class AlertingSnapshot(msgspec.Struct, frozen=True):
    """An agent's alerting state. `run` changes when the agent restarts, and `now` is its clock."""

    run: str
    now: float
    rules: dict[str, RuleState]
    logs: dict[str, NotificationLog]
    failing: frozenset[str]  # receivers that this agent cannot reach


class Poll(NamedTuple):
    """Request a peer's snapshot, after giving it ours if `handover` is set."""

    peer: str
    handover: AlertingSnapshot | None = None


class Replica:
    """One agent's alerting state and duties."""

    def __init__(self, run: str, clock: Callable[[], float]) -> None:
        self.rules: dict[str, RuleState] = {}
        self.outboxes: dict[str, Outbox] = {}
        self.is_leader = False
        self.sends_to: set[str] = set()
        self._run = run
        self._clock = clock
        self._followed_run = run

    def configure(self, rules: Iterable[str], receivers: Mapping[str, Policy]) -> None:
        """Set the rules and receivers, by key. Those that remain keep their state."""
        logs = {key: outbox.log for key, outbox in self.outboxes.items()}
        self.rules = {key: self.rules.get(key, RuleState()) for key in rules}
        self.outboxes = {key: Outbox(policy, logs.get(key)) for key, policy in receivers.items()}
        self.is_leader, self.sends_to = False, set()

    def elect(self, lower_peers: Iterable[str]) -> Generator[Poll, AlertingSnapshot | None, None]:
        """Run one round over the live peers with lower ids, ascending.

        Reply to each `Poll` with the peer's snapshot, or None if it is unreachable or configured differently.
        """
        unserved, found = set(self.outboxes), 0
        for peer in lower_peers:
            snapshot = yield Poll(peer)
            if snapshot is not None and not found and snapshot.run != self._followed_run:
                snapshot = yield Poll(peer, self.snapshot())
            if snapshot is None:
                continue
            rules, logs = self._localise(snapshot)
            if not found:
                self.rules |= rules
                self.is_leader, self._followed_run = False, snapshot.run
            for key in unserved & logs.keys():
                if key not in snapshot.failing or key not in self.sends_to:
                    self.outboxes[key].log, self.outboxes[key].failures = logs[key], 0
            found += 1
            unserved &= snapshot.failing if found < SENDERS_MAX else set()
            if not unserved:
                break
        self.sends_to = unserved
        if not found:
            self.is_leader, self._followed_run = True, self._run

    def serve(self, handover: AlertingSnapshot | None) -> AlertingSnapshot:
        """Respond to a peer's `Poll`. Merged alerts that no longer apply resolve at the next evaluation."""
        if handover is not None:
            rules, logs = self._localise(handover)
            for key, theirs in rules.items():
                both = [*self.rules[key].alerts.values(), *theirs.alerts.values()]
                both.sort(key=lambda alert: (alert.state == "firing", -alert.active_at))  # the most advanced wins
                self.rules[key] = replace(self.rules[key], alerts={alert.labels: alert for alert in both})
            for key, log in logs.items():
                self.outboxes[key].log.merge(log)
        return self.snapshot()

    def snapshot(self) -> AlertingSnapshot:
        logs = {key: outbox.log for key, outbox in self.outboxes.items()}
        failing = frozenset(key for key, outbox in self.outboxes.items() if outbox.is_failing)
        return AlertingSnapshot(self._run, self._clock(), self.rules, logs, failing)

    def track(self) -> None:
        """Pass the firing alerts to the outboxes that this agent serves."""
        alerts = (alert for state in self.rules.values() for alert in state.alerts.values())
        firing: Alerts = {alert.labels: alert for alert in alerts if alert.state == "firing"}
        for key in self.sends_to:
            self.outboxes[key].track(firing, self._clock())

    def _localise(self, snapshot: AlertingSnapshot) -> tuple[dict[str, RuleState], dict[str, NotificationLog]]:
        """Copy a peer's state onto our clock."""
        by_s = self._clock() - snapshot.now
        return (
            {key: replace(s, alerts=shifted(s.alerts, by_s)) for key, s in snapshot.rules.items() if key in self.rules},
            {key: log.shifted(by_s) for key, log in snapshot.logs.items() if key in self.outboxes},
        )
