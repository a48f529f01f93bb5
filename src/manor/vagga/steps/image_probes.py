"""Translate an image's HEALTHCHECK, or a port, into lithos' `readiness` and `health`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from manor.config.units import Duration, Range
from manor.vagga.image_store.runtime_config import Healthcheck

OTHER_PORTS_MAX: Final = 8
STARTS_WITHIN_S: Final = 600  # a first start may initialise a database
PROBE_SECONDS_MAX: Final = 86400.0


class StartRules(msgspec.Struct, frozen=True, kw_only=True):
    """Makes checks follow Docker's timing, and says what happens to an instance that does not become ready.

    Attributes:
        patient: it is never restarted for that. This also holds if the image has a VOLUME.
        port_wait: it counts as ready after this time, even if its port is closed.
        other_ports: they can stand in for a port that stays closed.
        interval_max: until then, a longer interval is shortened to this.
    """

    patient: bool = False
    port_wait: Annotated[Duration, Range(0.01, PROBE_SECONDS_MAX)] | None = None
    other_ports: tuple[int, ...] = ()
    interval_max: Annotated[Duration, Range(0.01, PROBE_SECONDS_MAX)] | None = None


def port_probes(port: int, rules: StartRules | None) -> dict[str, Any]:
    readiness: dict[str, Any] = {"tcp": port, "deadline": STARTS_WITHIN_S}
    if rules is not None and rules.other_ports:
        readiness["other-ports"] = list(rules.other_ports)
    if rules is not None and rules.port_wait is not None:
        return {"readiness": readiness | {"deadline": rules.port_wait, "on-deadline": "ready"}}
    return {"readiness": readiness | _patience(rules)}


def command_probes(command: Sequence[str], check: Healthcheck, rules: StartRules | None) -> dict[str, Any]:
    interval, timeout = _in_range(check.interval_s), _in_range(check.timeout_s)
    deadline = _in_range(max(STARTS_WITHIN_S, check.start_period_s + check.failures * interval))
    readiness = {"exec": list(command), "timeout": timeout, "deadline": deadline, "with-secrets": True}
    health = {
        "exec": list(command),
        "timeout": timeout,
        "interval": interval,
        "failures": check.failures,
        "with-secrets": True,
    }
    if rules is not None:
        readiness |= {"timing": "docker", "interval": interval, **_start_period(check, rules), **_patience(rules)}
        health |= {"timing": "docker"}
    return {"readiness": readiness, "health": health}


def _start_period(check: Healthcheck, rules: StartRules) -> dict[str, float]:
    if check.start_period:
        return {"start-period": _in_range(check.start_period_s), "start-interval": _in_range(check.start_interval_s)}
    if rules.interval_max is not None and check.interval_s > rules.interval_max:
        # The longest period means "until the first success"; see `Probe.slow_start_s`.
        return {"start-period": PROBE_SECONDS_MAX, "start-interval": rules.interval_max}
    return {}


def _patience(rules: StartRules | None) -> dict[str, str]:
    return {"on-deadline": "wait"} if rules is not None and rules.patient else {}


def _in_range(seconds: float) -> float:
    return min(max(seconds, 0.01), PROBE_SECONDS_MAX)
