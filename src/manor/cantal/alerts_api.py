"""HTTP endpoints of alerting: Prometheus's `rules`, `alerts` and `alertmanagers`, and `/v1/alerts/`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from manor.cantal.exposition import format_float
from manor.cantal.prometheus_api import ApiError, Arguments, add_routes
from manor.cantal.prometheus_json import rfc3339, success
from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.http.service import Service

if TYPE_CHECKING:
    from manor.cantal.alerting.alerts import Alert
    from manor.cantal.alerting.config import Receiver
    from manor.cantal.alerting.evaluator import CompiledRule
    from manor.cantal.alerting.service import Alerting

FIRST_EVALUATION_WITHIN_S: Final = 5.0


class AlertsApi:
    """The request handlers. `alerting` returns the service, starting it if necessary."""

    def __init__(
        self,
        alerting: Callable[[], Alerting],
        receivers: Callable[[], list[tuple[str | None, Receiver]]] = list,
        announced_ids: Callable[[], set[str]] = set,
    ) -> None:
        self._announced_ids = announced_ids
        self._receivers = receivers
        self._alerting = alerting

    def mount(self, service: Service) -> None:
        add_routes(service, {"rules": self.rules, "alerts": self.alerts, "alertmanagers": self.alertmanagers})
        service.get("/v1/alerts/receivers", self.receivers)
        service.post("/v1/alerts/test", self.test, access="oc")

    async def alerts(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        alerting = await self._evaluated()
        states = alerting.replica.rules
        warnings = [
            f"rule {one.rule.name} failed: {states[one.key].error}"
            for group in alerting.groups
            for one in group.rules
            if states[one.key].error
        ]
        if not all(state.evaluated_at for state in states.values()):
            warnings.append("some rules have not been evaluated yet")
        return success(
            {"alerts": [self._alert(a) for state in states.values() for a in state.alerts.values()]}, warnings
        )

    async def rules(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        def allowed(parameter: str, value: str) -> bool:
            return value in arguments.get(parameter, (value,))

        kind = arguments.get("type", ("",))[0].lower()
        if kind not in ("", "alert", "record"):
            raise ApiError(f'invalid parameter "type": not supported value "{kind}"')
        groups = []
        for evaluator in (await self._evaluated()).groups:
            group = evaluator.group
            rules = [
                self._rule(one, with_alerts="true" not in arguments.get("exclude_alerts", ()))
                for one in evaluator.rules
                if kind in ("", "alert" if one.rule.alert else "record") and allowed("rule_name[]", one.rule.name)
            ]
            if rules and allowed("rule_group[]", group.name) and allowed("file[]", evaluator.file):
                groups.append(
                    {
                        "name": group.name,
                        "file": evaluator.file,
                        "interval": group.interval_s,
                        "limit": group.limit,
                        "rules": rules,
                        "evaluationTime": sum(rule["evaluationTime"] for rule in rules),
                        "lastEvaluation": rules[0]["lastEvaluation"],
                    }
                )
        return success({"groups": groups})

    async def alertmanagers(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        active = [{"url": one.url} for one in self._alerting().config.receivers if one.alertmanager]
        return success({"activeAlertmanagers": active, "droppedAlertmanagers": []})

    def receivers(self, _: Request) -> dict[str, Any]:
        announced = self._announced_ids()
        listed = [
            {"id": id, "receiver": receiver.name, "deployments": id in announced} for id, receiver in self._receivers()
        ]
        # See `model/protocol_1.py` for `can_announce`.
        return {"receivers": listed, "can_announce": True}

    async def test(self, request: Request) -> dict[str, Any]:
        """`?id=` selects one receiver."""
        receivers, wanted = self._receivers(), request.query.get("id")
        only = None if wanted is None else dict(receivers).get(wanted)
        if wanted is not None and only is None:
            raise HttpProblem(404, f"no receiver has the id `{wanted}`; see `manor alerts list`")
        results = await self._alerting().send_test(only)
        if not results:
            raise HttpProblem(
                409, "no receivers are configured; add one with `manor alerts add URL`, or to alerts.yaml"
            )
        for result, id in zip(results, [wanted] if only else [id for id, _ in receivers], strict=False):
            result["id"] = id
        return {"ok": not any(result["error"] for result in results), "receivers": results}

    async def _evaluated(self) -> Alerting:
        """Wait briefly for the first evaluation, so that "no alerts" is not reported before anything was checked."""
        alerting, deadline = self._alerting(), time.monotonic() + FIRST_EVALUATION_WITHIN_S
        await asyncio.sleep(0)  # lets a new service load its rules
        while time.monotonic() < deadline:
            if all(state.evaluated_at for state in alerting.replica.rules.values()):
                break
            await asyncio.sleep(0.05)
        return alerting

    def _rule(self, compiled: CompiledRule, *, with_alerts: bool) -> dict[str, Any]:
        rule, state = compiled.rule, self._alerting().replica.rules[compiled.key]
        document: dict[str, Any] = {
            "type": "alerting" if rule.alert else "recording",
            "name": rule.name,
            "query": rule.expr,
            "labels": compiled.labels,
            "health": "err" if state.error else "ok" if state.evaluated_at else "unknown",
            "evaluationTime": state.duration_s,
            "lastEvaluation": rfc3339(state.evaluated_at),
        }
        if state.error:
            document["lastError"] = state.error
        if rule.alert:
            states = {alert.state for alert in state.alerts.values()}
            document |= {
                "state": "firing" if "firing" in states else "pending" if states else "inactive",
                "duration": rule.for_s,
                "keepFiringFor": rule.keep_firing_for,
                "annotations": compiled.annotations,
                "alerts": list(map(self._alert, state.alerts.values())) if with_alerts else [],
            }
        return document

    def _alert(self, alert: Alert) -> dict[str, Any]:
        return {
            "labels": dict(alert.labels),
            "annotations": alert.annotations,
            "state": alert.state,
            "activeAt": rfc3339(self._alerting().on_wall_clock(alert).active_at),
            "value": format_float(alert.value),
        }
