"""Released names of `manor.cli` that manor no longer uses."""

from __future__ import annotations

import argparse
import time
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import msgspec

from manor.cli.develop.local import services_of_run
from manor.cli.project import ProjectSelection
from manor.cli.runner import Context
from manor.compose.local.background import BackgroundRun, LocalService
from manor.model.health.problems import find_problems
from manor.model.health.snapshot import HealthSnapshot
from manor.model.responses import NodeInfo, RoleInfo, Status
from manor.model.schedule_parts import Schedule


def wrong(status: Mapping[str, Any], nodes: Mapping[str, Any], roles: Mapping[str, Any]) -> Iterator[str]:
    """Yield the problems that these three responses show. `fetch_problems` finds more."""
    snapshot = HealthSnapshot(
        now=int(time.time() * 1000),
        status=msgspec.convert(status, Status),
        nodes=msgspec.convert(nodes, dict[str, NodeInfo]),
        roles=msgspec.convert(roles, dict[str, RoleInfo]),
        from_leader=True,
        schedule=Schedule(),
    )
    return (problem.message for problem in find_problems(snapshot) if problem.kind != "data_missing")


def add_cluster_option(parser: argparse.ArgumentParser) -> None:
    """Add `--cluster`, whose value `choose_cluster` takes."""
    parser.add_argument(
        "--cluster", metavar="NAME", help="cluster to use (default: the one in manor.yaml, else `default`)"
    )


def local_services() -> tuple[str, list[str]] | None:
    """Return `ProjectSelection.local_services` for the working directory."""
    return ProjectSelection().local_services()


def resolve_service(text: str, schedule: Mapping[str, Any] | None = None) -> tuple[str, str]:
    """Resolve `[PROJECT/]SERVICE` as `ProjectSelection.service` does."""
    return ProjectSelection().service(text, None if schedule is None else Schedule(schedule))


def services_in_context(context: Context, run: BackgroundRun, names: Collection[str] = ()) -> list[LocalService]:
    return services_of_run(run, names)
