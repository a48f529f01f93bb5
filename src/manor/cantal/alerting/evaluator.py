"""Evaluate a rule group: run its queries on the cluster, expand templates, update alerts and record series."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final

import numpy as np

from manor.cantal.alerting.alerts import Alert, RuleState, advance
from manor.cantal.alerting.failover import Replica
from manor.cantal.alerting.problem_details import RULE, ProblemSource, add_details, lacks_leader
from manor.cantal.alerting.recorded import metric_name, stored_labels
from manor.cantal.alerting.rules import Rule, RuleGroup
from manor.cantal.alerting.templates import Template
from manor.cantal.fanout.cluster import Cluster
from manor.cantal.fanout.messages import Missing
from manor.cantal.integrations.integration import Inbox
from manor.cantal.promql.arrays import Vector
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.engine import Steps
from manor.cantal.promql.syntax import NAME, BadQuery, Expression, parse, selectors

QUERY_TIMEOUT_S: Final = 10.0
ALERTS_MAX: Final = 5000  # per rule

log = logging.getLogger(__name__)

Results = list[tuple[dict[str, str], float]]


class CompiledRule:
    """A rule with its parsed expression and templates, and the inbox of the series that it writes."""

    def __init__(self, key: str, rule: Rule, group: RuleGroup, tick_ms: int) -> None:
        self.key = key
        self.rule = rule
        self.expression = parse(rule.expr)
        self.labels = {name: text or "" for name, text in (group.labels | rule.labels).items()}
        self.annotations = {name: text or "" for name, text in rule.annotations.items()}
        texts = (*self.labels.values(), *self.annotations.values()) if rule.alert else ()
        self.templates = {text: Template(text) for text in texts}
        self.inbox = Inbox(math.ceil(group.interval_s * 1000 / tick_ms))


class GroupEvaluator:
    """Evaluates one group into a replica. `external` holds the templates' `ExternalLabels` and `ExternalURL`."""

    def __init__(
        self,
        file: str,
        group: RuleGroup,
        cluster: Cluster,
        replica: Replica,
        external: Mapping[str, Any],
        problems: ProblemSource | None = None,
    ) -> None:
        self.file = file
        self.group = group
        self.rules: list[CompiledRule] = []
        self._cluster = cluster
        self._replica = replica
        self._external = external
        self._problems = problems
        seen: Counter[str] = Counter()
        for rule in group.rules:  # a key survives edits to the expression and to other rules
            seen[rule.name] += 1
            key = hashlib.sha256(repr((file, group.name, rule.name, seen[rule.name])).encode()).hexdigest()[:16]
            self.rules.append(CompiledRule(key, rule, group, cluster.identity.interval_ms))

    async def run(self) -> None:
        """Evaluate at the group's interval until cancelled, then mark the recorded series stale."""
        try:
            due = time.monotonic()
            while True:
                await self._evaluate_all(due)
                due = max(due + self.group.interval_s + 1e-6, time.monotonic())  # rounding must not delay `for`
                await asyncio.sleep(due - time.monotonic())
        finally:
            for compiled in self.rules:
                compiled.inbox.put([], [], {})

    async def _evaluate_all(self, now: float) -> None:
        unstored: set[str] = set()
        for compiled in self.rules:
            if not unstored.isdisjoint(map(metric_name, selectors(compiled.expression))):
                await asyncio.sleep(1.25 * self._cluster.identity.interval_ms / 1000)  # the next scan stores them
                unstored.clear()
            started, error = time.monotonic(), ""
            try:
                await self._evaluate(compiled, now)
            except (QueryFailed, BadQuery) as failure:
                error = str(failure)
            except Exception as failure:  # one rule must not stop the others
                log.exception("alerting.bug rule=%r", compiled.rule.name)
                error = repr(failure)
            state = self._replica.rules[compiled.key]
            if error and not state.error:
                log.warning("alerting.rule_failed rule=%r reason=%r", compiled.rule.name, error)
            self._replica.rules[compiled.key] = RuleState(state.alerts, time.time(), time.monotonic() - started, error)
            if compiled.rule.record:
                unstored.add(compiled.rule.record)

    async def _evaluate(self, compiled: CompiledRule, now: float) -> None:
        rule = compiled.rule
        results, missing = await self._query(compiled.expression)
        limit = min(self.group.limit or math.inf, ALERTS_MAX if rule.alert else math.inf)
        if len(results) > limit:
            raise QueryFailed(f"exceeded limit of {limit} with {len(results)} results")
        if rule.record:
            series = [stored_labels(rule.record, labels | compiled.labels) for labels, _ in results]
            _check_unique(series)
            compiled.inbox.put(series, [value for _, value in results], {})
            return
        found = (
            await asyncio.to_thread(self._expand, compiled, results, now, asyncio.get_running_loop()) if results else []
        )
        _check_unique([alert.labels for alert in found])
        if found and rule.alert == RULE and self._problems is not None:
            problems = await asyncio.to_thread(self._problems.fetch)
            found = add_details(found, problems, self._replica.rules[compiled.key].alerts)
        previous = self._replica.rules[compiled.key]
        states = {one.name: one.state for one in missing}
        is_unknown = rule.alert == RULE and lacks_leader(found)
        alerts = advance(rule, previous.alerts, found, now, lambda alert: is_unknown or _lacks_data(states, alert))
        self._replica.rules[compiled.key] = RuleState(alerts, error=previous.error)
        if alerts or previous.alerts:
            self._replica.track()  # now, in case the alert resolves during a slow delivery
        series = [stored_labels("ALERTS", dict(one.labels, alertstate=one.state)) for one in alerts.values()]
        compiled.inbox.put(series, [1.0] * len(series), {})

    async def _query(self, expression: Expression) -> tuple[Results, list[Missing]]:
        at = int((time.time() - self.group.query_offset) * 1000)
        outcome = await self._cluster.query(expression, Steps(at, at), timeout_s=QUERY_TIMEOUT_S)
        value = outcome.answer.value
        if isinstance(value, np.ndarray):
            return [({}, float(value[0]))], outcome.missing
        if not isinstance(value, Vector):
            raise QueryFailed("the result is not a vector or scalar")
        return list(zip(map(dict, value.labels), value.values[:, 0].tolist(), strict=True)), outcome.missing

    def _expand(
        self, compiled: CompiledRule, results: Results, now: float, loop: asyncio.AbstractEventLoop
    ) -> list[Alert]:
        """Turn results into alerts. Runs in a thread, because a template may block on `query`."""

        @cache
        def query(text: str) -> list[dict[str, Any]]:
            found, _ = asyncio.run_coroutine_threadsafe(self._query(parse(text)), loop).result(QUERY_TIMEOUT_S)
            return [{"Labels": labels, "Value": value} for labels, value in found]

        rule, alerts = compiled.rule, []
        for labels, value in results:
            data = {"Labels": labels, "Value": value, **self._external}
            own, annotations = (
                {name: compiled.templates[text].expand(data, query) for name, text in texts.items()}
                for texts in (compiled.labels, compiled.annotations)
            )
            pairs = (labels | own | {NAME: "", "alertname": rule.alert}).items()
            alerts.append(Alert(tuple(sorted(pair for pair in pairs if pair[1])), now, value, annotations, rule.expr))
        return alerts


def _check_unique(labels: Sequence[object]) -> None:
    if len(set(labels)) < len(labels):
        raise QueryFailed("vector contains metrics with the same labelset after applying rule labels")


def _lacks_data(missing: Mapping[str, str], alert: Alert) -> bool:
    """Return whether the alert's node did not respond. For an aggregate, any live node counts."""
    instance = dict(alert.labels).get("instance")
    return instance in missing if instance else any(state != "dead" for state in missing.values())
