"""Name a wrong clock as the cause: that of a node, or that of this computer."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from manor.deploy.client.problems import fetch_problems
from manor.http import agent_clock
from manor.http.client import Client, ClientError
from manor.model.clock_skew import describe_span
from manor.model.responses import Kind, Problem

_OFFSET_MAX_S: Final = 60.0
_RESPONSE_WITHIN_S: Final = 3.0


def compare_with_this_computer(problems: Iterable[Problem]) -> list[Problem]:
    """Return a problem if the cluster's clocks agree with each other, but not with this computer's.

    Nothing else can show that the clock of a lone node is wrong.
    """
    offset_s = agent_clock.offset_s() or 0.0
    if abs(offset_s) <= _OFFSET_MAX_S or any(problem.kind == Kind.CLOCK_SKEW for problem in problems):
        return []
    direction = "ahead of" if offset_s > 0 else "behind"
    problem = Problem(
        kind=Kind.CLOCK_SKEW,
        severity="warning",
        subject="this computer",
        message=f"the cluster's clock is {describe_span(1000 * offset_s)} {direction} this computer's",
        since=int(1000 * agent_clock.cluster_time()),
        remedy="Compare `date` here and on a node. Where it is wrong, run `timedatectl set-ntp true`.",
    )
    return [problem]


def describe_wrong_clock(agent: Client) -> str | None:
    """Return a line about a clock that may have made a command fail, if there is one."""
    if agent_clock.offset_s() is None:  # no node has responded
        return None
    last_used = replace(agent.pinned(), through=agent.login, answer_within_s=_RESPONSE_WITHIN_S)
    try:
        problems = fetch_problems(last_used).problems
    except ClientError:
        problems = []
    critical = [problem for problem in problems if problem.kind == Kind.CLOCK_SKEW and problem.severity == "critical"]
    for problem in critical or compare_with_this_computer(problems):
        return f"{problem.message}. {problem.remedy}"
    return None
