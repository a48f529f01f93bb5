"""Read a cluster's problems from any node, and format them for a terminal."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from manor.http.client import Client
from manor.model.responses import Problem, Problems


class Incident(NamedTuple):
    """What people read as one problem."""

    lead: Problem
    parts: list[Problem]


def fetch_problems(agent: Client) -> Problems:
    """Return the cluster's problems. Raises ClientError."""
    return agent.get("/v1/problems", Problems)


def group_problems(problems: Sequence[Problem]) -> list[Incident]:
    """Group the problems as the node has linked them, and leave out the redundant ones."""
    keys = {problem.key for problem in problems}
    incidents = [Incident(problem, []) for problem in problems if problem.part_of not in keys]
    parts_of = {lead.key: parts for lead, parts in incidents}
    for problem in problems:
        if problem.part_of in parts_of and not problem.is_redundant:
            parts_of[problem.part_of].append(problem)
    return incidents


def format_remedy(problem: Problem, cluster: str | None) -> str:
    """Return the remedy with its command, which gets the `--cluster` that the user has given."""
    if problem.command is None:
        return problem.remedy
    option = "" if cluster is None else f" --cluster {shlex.quote(cluster)}"
    return f"{problem.remedy} (`{problem.command}{option}`)"
