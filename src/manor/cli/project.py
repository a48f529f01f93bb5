"""manor.yaml, stored next to vagga.yaml: which roles a project deploys, and to which cluster."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.cli.clusters import DEFAULT, THIS_MACHINE, Cluster, kept
from manor.config.dialect import VERWALTER
from manor.config.errors import ManorError
from manor.config.loader import load
from manor.verwalter.schedule import entries

FILE: Final = "manor.yaml"
OF_A_NODE: Final = Path("/run/verwalter")  # exists on machines that have the package


class NoProject(ManorError):
    """No manor.yaml was found."""

    exit_status = 2


class ProjectRole(msgspec.Struct, frozen=True, kw_only=True):
    """The image and release file of one role."""

    image: str  # a container of vagga.yaml, or the directory of an image
    release: str | None = None  # a file: daemons and commands, each with its `config`; default: every file in /config
    sandbox: str | None = None
    images: dict[str, str] = {}  # daemon or command -> its own image, instead of `image`


class Project(msgspec.Struct, frozen=True, kw_only=True):
    """The content of manor.yaml."""

    cluster: str = DEFAULT
    roles: dict[str, ProjectRole] = {}  # none in a Compose project


def find_project(start: Path) -> tuple[Path, Project] | None:
    """Search `start` and its parents for manor.yaml; return its directory and content. Raises ConfigError."""
    for directory in (start, *start.parents):
        file = directory / FILE
        if os.path.exists(file):  # unlike Path.exists, false in an unreadable directory
            return directory, load(file.read_bytes(), str(file), Project, VERWALTER).value
    return None


def choose_cluster(name: str | None) -> Cluster:
    """Open the cluster named by `--cluster`, else by manor.yaml, else `default`.

    The name is that of a saved cluster, or [USER@]HOST of any node. On a node, the default is its own cluster.
    """
    if name is None:
        found = find_project(Path.cwd())
        name = found[1].cluster if found is not None else DEFAULT
        if name == DEFAULT and name not in kept() and OF_A_NODE.is_dir():
            name = THIS_MACHINE
    elif name not in kept() and "@" not in name and "." not in name and (named := _default_if_named(name)):
        return named
    if name not in kept() and (name == THIS_MACHINE or "@" in name or "." in name):
        return Cluster.of_host(name)
    return Cluster.open(name)


def _default_if_named(name: str) -> Cluster | None:
    """Return the default cluster if it calls itself `name`, so that `--cluster NAME` works without `manor setup`."""
    try:
        cluster = choose_cluster(None)
        is_named = cluster.name not in kept() and cluster.any_agent().get("/v1/status")["cluster"] == name
    except ManorError:  # the caller reports the unknown name
        return None
    return cluster if is_named else None


def wanted_roles(project: Project, names: list[str]) -> Mapping[str, ProjectRole]:
    """Select the named roles, or all. Raises ManorError for an unknown name."""
    if unknown := [name for name in names if name not in project.roles]:
        raise ManorError(f"{FILE} has no role `{unknown[0]}`; it has {', '.join(project.roles)}")
    return {name: role for name, role in project.roles.items() if not names or name in names}


def local_services() -> tuple[str, list[str]] | None:
    """Return the only role of the project in the working directory, and its services if it is a Compose project."""
    if (found := find_project(Path.cwd())) and (roles := found[1].roles):
        return (next(iter(roles)), []) if len(roles) == 1 else None
    from manor.compose.parser.loader import Selection, load_project
    from manor.compose.parser.model import Diagnostics

    try:
        project = load_project(Path.cwd(), os.environ, Selection(profiles=["*"]), Diagnostics())
    except (ManorError, OSError):  # a broken file must not keep anybody from reading logs
        return None
    return project.name, list(project.data["services"])


def resolve_service(text: str, schedule: Mapping[str, Any] | None = None) -> tuple[str, str]:
    """Resolve `[ROLE/]SERVICE` to role and daemon. Inside a project, a bare name means one of its own.

    With a schedule, the service must be in it, and a bare name only has to be unique.
    """
    role, _, service = text.rpartition("/")
    roles = [role] if role else _local_roles()
    if schedule is None:
        if len(roles) != 1:
            raise NoProject(f"no project here says which role `{text}` belongs to; write ROLE/{text}")
        return roles[0], service
    known = sorted({(owner, str(entry.get("daemon") or name)) for owner, _, name, entry in entries(schedule)})
    found = [one for one in known if one[1] == service and (not roles or one[0] in roles)]
    if len(found) != 1:
        names = ", ".join(map("/".join, found or known)) or "none"
        raise ManorError(f"{'ambiguous' if found else 'unknown'} service `{text}`; scheduled services: {names}")
    return found[0]


def _local_roles() -> list[str]:
    if (found := find_project(Path.cwd())) and found[1].roles:
        return list(found[1].roles)
    return [local[0]] if (local := local_services()) else []


def add_cluster_option(parser: argparse.ArgumentParser) -> None:
    """Add `--cluster`, whose value `choose_cluster` takes."""
    parser.add_argument(
        "--cluster", metavar="NAME", help="cluster to use (default: the one in manor.yaml, else `default`)"
    )
