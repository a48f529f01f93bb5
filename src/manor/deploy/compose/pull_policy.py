"""Read `pull_policy`, `pull_refresh_after` and `build.pull`: how often a tag is looked up again."""

from __future__ import annotations

import re
from typing import Final

from manor.deploy.compose.service import Service

_UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_PERIODS: Final = {"always": "0s", "daily": "1d", "weekly": "1w"}
_SPAN: Final = "([0-9]{1,9})([smhdw])"


def refresh_period(service: Service) -> float | None:
    """Return for how many seconds the service's `image` is kept, or None if it is kept until `--pull`."""
    policy = service.spec.pull_policy
    if policy in ("", "missing", "never", "build"):
        return None
    period = service.spec.pull_refresh_after if policy == "refresh" else policy.removeprefix("every_")
    period = _PERIODS.get(policy, period)
    if not re.fullmatch(f"(?:{_SPAN})+", period):
        choices = "`missing`, `always`, `build`, `daily`, `weekly` or a period such as `every_12h`"
        service.error(("pull_policy",), f"unknown pull policy; write {choices}")
        return None
    return sum(int(count) * _UNIT_S[unit] for count, unit in re.findall(_SPAN, period))


def tag_period(service: Service) -> float | None:
    """Return for how many seconds a service's tags are kept: its `image`, or the base images of its `build`."""
    if service.spec.build is None:
        return refresh_period(service)
    return 0 if service.spec.build.pull else None
