"""`manor deploy`: bring a change to all machines. Start reading here.

build what changed -> deliver what is missing -> write the release -> start the update -> follow it to its end
"""

from __future__ import annotations

import argparse
import itertools
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from manor.cli.clusters import Cluster, act
from manor.cli.logs import NODES_AT_ONCE, read_output
from manor.cli.project import FILE, NoProject, ProjectRole, choose_cluster, find_project, wanted_roles
from manor.cli.push import way_into
from manor.config.errors import ManorError
from manor.delivery.progress import Display, open_display
from manor.delivery.push import Options, push, read_release
from manor.delivery.source import find_source
from manor.http.client import Client, ClientError, NoConnection, Refused
from manor.kernel.threads import preload_msgspec_types
from manor.lithos.process_config import read_container
from manor.verwalter.api.output_page import OutputLine

POLL_S: Final = 0.5
SEEN_WITHIN_S: Final = 10.0  # a schedule lists only the newest versions: then the scheduler itself has the last word
SEEN_POLL_S: Final = 0.1
FIRST_RELEASE_WITHIN_S: Final = 180.0
LAST_LINES: Final = 10
INTERRUPTED: Final = 130
BUILD_TIMEOUT_S: Final = 3600.0


class Failed(ManorError):
    """site: v20261217.2 did not become healthy and was turned back: ..."""


@dataclass(slots=True)
class Release:
    """One role on its way."""

    name: str
    role: ProjectRole
    image: Path
    image_name: str
    metadata: dict[str, Any]
    version: str = ""
    begun: float = field(default_factory=time.monotonic)

    @property
    def sandbox(self) -> str:
        return self.role.sandbox or self.name


def main(argv: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(argv)
    display = open_display(as_json=options.json)
    try:
        return deploy(options, display)
    except ManorError as error:
        print(f"manor deploy: {error}", file=sys.stderr)
        return error.exit_status
    except KeyboardInterrupt:
        print("manor deploy: the update goes on; the same command follows it again", file=sys.stderr)
        return INTERRUPTED
    finally:
        display.close()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="manor deploy", description="Build, deliver and roll out what changed, and follow it."
    )
    add = parser.add_argument
    add("roles", metavar="ROLE", nargs="*", help=f"(default: all roles of {FILE})")
    add("--version", metavar="V", help="(default: vDATE.N)")
    add("--no-build", action="store_true", help="use the images that are there")
    add("--no-follow", action="store_true", help="return when the updates have begun")
    add("--rollback", action="store_true", help="return to the version before, without building")
    add("--cluster", metavar="NAME", help=f"(default: that of {FILE})")
    add("--json", action="store_true", help="one JSON object a line")
    return parser


def deploy(options: argparse.Namespace, display: Display) -> int:
    found = find_project(Path.cwd())
    if found is None:
        raise NoProject(f"no {FILE} is here or above; copy the one of an example")
    directory, project = found
    cluster = choose_cluster(options.cluster or project.cluster)
    roles = wanted_roles(project, options.roles)
    agent = cluster.any_agent()
    if options.rollback:
        present = agent.get("/v1/roles")
        targets = {name: previous_version(name, present.get(name) or {}) for name in roles}
        for name, version in targets.items():
            roll_back(agent, name, version, (present.get(name) or {}).get("update"), display)
        return follow_all(cluster, agent, targets, display, follow=not options.no_follow)
    if not options.no_build:
        build(directory, [role.image for role in roles.values()], display)
    releases = [release_of(directory, name, role) for name, role in roles.items()]
    present = agent.get("/v1/roles")
    changed = [one for one in releases if differs(agent, one, present.get(one.name) or {})]
    if not changed:
        running = {name: target for name in roles if (target := update_target(present.get(name) or {})) is not None}
        if not running:
            display.say("nothing has changed")
            return 0
        return follow_all(cluster, agent, running, display, follow=not options.no_follow)
    version = options.version or next_version(present, datetime.now(UTC))
    for one in changed:
        one.version = version
        deliver(cluster, one, display)
    for one in changed:
        begin(agent, one, display)
    return follow_all(cluster, agent, {one.name: one.version for one in changed}, display, follow=not options.no_follow)


# --- build and deliver ------------------------------------------------------------------------------------------------


def build(directory: Path, images: Sequence[str], display: Display) -> None:
    """By vagga, which does nothing for an image that is up to date."""
    containers = [image for image in dict.fromkeys(images) if "/" not in image]
    if not containers:
        return
    vagga = Path(sys.executable).parent / "vagga"
    command = [str(vagga if vagga.exists() else "vagga"), "_build", *containers]
    with subprocess.Popen(
        command, cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        errors="replace",
    ) as running:  # fmt: skip
        last = ""
        assert running.stdout is not None
        for line in running.stdout:
            if line.strip():
                last = line.strip()
                if last.startswith("vagga: warning: "):  # it may be why the release will not start
                    display.say(last)
                else:
                    display.node("build", last[:100])
        status = running.wait(BUILD_TIMEOUT_S)
    if status:
        raise Failed(f"the build has failed (`vagga _build {' '.join(containers)}` shows it): {last}")
    display.node("build", "ready")


def release_of(directory: Path, name: str, role: ProjectRole) -> Release:
    image = directory / role.image if "/" in role.image else directory / ".vagga" / role.image
    if not image.exists():
        raise Failed(f"{name}: there is no image {image}; leave out --no-build, or name another in {FILE}")
    source = find_source(image)
    image_name = source.name or image.name
    if role.release is not None:
        metadata = read_release(directory / role.release, image_name)
    else:
        metadata = all_processes(source.root, image_name)
    return Release(name, role, image, image_name, metadata)


def all_processes(root: Path, image_name: str) -> dict[str, Any]:
    """The release of an image that has no other: each file in its /config is a daemon or command of that name."""
    found: dict[str, Any] = {}
    for path in sorted((root / "config").glob("*.yaml")):
        config = f"/config/{path.name}"
        kind = "commands" if read_container(root, config).value.kind == "Command" else "daemons"
        found.setdefault(kind, {})[path.stem] = {"config": config, "image": image_name}
    if not found:
        raise Failed(f"{image_name}: there is no /config/*.yaml in the image, which says how to run it")
    return found


def differs(agent: Client, release: Release, present: Mapping[str, Any]) -> bool:
    """Is it another than what runs, or what is just being rolled out?

    A node compares for us: what it has already under a version it accepts once more, anything else is a conflict.
    """
    current = update_target(present) or present.get("version")
    if not current:
        return True
    try:
        agent.send("PUT", f"/v1/delivery/runtime/{release.name}/{current}", release.metadata)
    except Refused as error:
        if error.status == 409:
            return True
        raise
    return False


def next_version(present: Mapping[str, Any], now: datetime) -> str:
    """vDATE.N, the next one for all roles."""
    prefix = f"v{now:%Y%m%d}."
    known = [v for role in present.values() for v in [*(role.get("versions") or []), role.get("version") or ""]]
    numbers = [int(v.removeprefix(prefix)) for v in known if v.startswith(prefix) and v[len(prefix) :].isdecimal()]
    return f"{prefix}{max(numbers, default=0) + 1}"


def deliver(cluster: Cluster, release: Release, display: Display) -> None:
    """Images first, the release last: no scheduler sees a version before its images are there."""
    agent, way = way_into(cluster)
    options = Options(
        image=release.image, sandbox=release.sandbox, name=release.image_name, way=way,
        role=release.name, version=release.version, metadata=release.metadata,
    )  # fmt: skip
    if push(options, agent, display):
        raise Failed(f"{release.name}: the image was not delivered everywhere")


# --- roll out ---------------------------------------------------------------------------------------------------------


def begin(agent: Client, release: Release, display: Display) -> None:
    """A first version starts by itself, and so does one of a role with `version: latest`."""
    present = seen_release(agent, release)
    if update_target(present) != release.version and present.get("version") not in (None, release.version):
        start_update(agent, release.name, release.version, display)


def seen_release(agent: Client, release: Release) -> Mapping[str, Any]:
    """The role, once its scheduler has seen the release: the leader reads what is new a moment after it has come."""
    deadline = time.monotonic() + SEEN_WITHIN_S
    while True:
        role: dict[str, Any] = agent.get("/v1/roles").get(release.name) or {}
        listed = [*(role.get("versions") or ()), *(role.get("bad_versions") or ())]
        if not listed or release.version in listed or time.monotonic() > deadline:
            return role
        time.sleep(SEEN_POLL_S)


def start_update(agent: Client, role: str, version: str, display: Display) -> None:
    _act(agent, role, action="start_update", version=version)
    display.node(role, f"update to {version} begins")


def roll_back(agent: Client, role: str, version: str, update: Mapping[str, Any] | None, display: Display) -> None:
    """An update that is under way turns back."""
    if update is None:
        start_update(agent, role, version, display)
    elif update.get("direction", "forward") == "forward":
        _act(agent, role, action="revert")


def _act(agent: Client, role: str, **action: str) -> None:
    answer = act(agent, role=role, **action)
    if not answer.get("ok", True):
        raise Failed(f"{role}: {answer.get('error')}")


def previous_version(name: str, role: Mapping[str, Any]) -> str:
    """Where an update under way came from, else the newest older one that was neither turned back nor unusable."""
    if role.get("update"):
        return str(role["update"]["from"])
    versions, present = role.get("versions") or [], role.get("version")  # the newest first
    older = versions[versions.index(present) + 1 :] if present in versions else versions
    unfit = {*(role.get("failed_versions") or ()), *(role.get("bad_versions") or ())}
    good = next((version for version in older if version not in unfit), None)
    if good is None:
        raise Failed(f"{name}: there is no good version before {present}")
    return str(good)


def update_target(role: Mapping[str, Any]) -> str | None:
    update = role.get("update") or {}
    return update.get("to") if update.get("direction", "forward") == "forward" else None


def follow_all(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display, *, follow: bool) -> int:
    """Until every role runs its version; raises Failed when one was turned back or does not come up."""
    if not follow:
        return 0
    left = dict(targets)
    began = time.monotonic()
    while left:
        try:
            roles = agent.get("/v1/roles")
        except NoConnection:
            agent = cluster.another_agent()  # others go on with the update
            continue
        for name, version in list(left.items()):
            state = progress(roles.get(name) or {}, version)
            display.node(name, state.text, state.percent)
            if state.failure is not None:
                raise Failed(f"{name}: {state.failure}{last_words(agent, name, roles[name], version)}")
            if state.done:
                del left[name]
        if time.monotonic() - began > FIRST_RELEASE_WITHIN_S and not any(
            (roles.get(name) or {}).get("update") for name in left
        ):
            name = next(iter(left))
            role = roles.get(name) or {}
            raise Failed(f"{name}: does not come up{troubles(agent, role)}{last_words(agent, name, role, left[name])}")
        time.sleep(POLL_S)
    display.done({"roles": dict(targets)})
    return 0


def troubles(agent: Client, role: Mapping[str, Any]) -> str:
    """Why its configuration was refused, or its instances were not started."""
    found = [f"{node}: {text}" for node, text in sorted((role.get("failed") or {}).items())]
    for node, one in agent.get("/v1/nodes").items():
        instances = (one["report"] or {}).get("instances") or {}
        found += [
            f"{node} {name}: {instance['error']}"
            for name, instance in instances.items()
            if name.startswith(f"{role.get('sandbox')}/") and instance.get("error")
        ]
    return "".join(f"\n    {text}" for text in found[:LAST_LINES])


@dataclass(frozen=True, slots=True)
class Progress:
    text: str
    percent: int | None = None
    done: bool = False
    failure: str | None = None


def progress(role: Mapping[str, Any], version: str) -> Progress:
    """What the cluster says of a role, in words."""
    update = role.get("update")
    ready, wanted = role.get("ready", 0), role.get("wanted", 0)
    failed = (role.get("failed_versions") or {}).get(version)
    if failed or (update and update.get("direction") == "backward" and update.get("from") != version):
        reason = (failed or update or {}).get("reason") or "somebody said so"
        return Progress("turned back", failure=f"{version} was turned back: {reason}")
    node, error = next(iter((role.get("failed") or {}).items()), ("", ""))
    trouble = f"; {node}: {error}" if error else ""
    if update:
        waits = f", waits for {update['waits_for']}" if update.get("waits_for") else ""
        return Progress(f"{update.get('step') or 'updating'} to {version}{waits}{trouble}", update.get("percent"))
    if role.get("version") != version:
        return Progress(f"waits for {version} to begin{trouble}")
    if ready < wanted or not wanted:
        return Progress(f"{ready} of {wanted} ready{trouble}", 100 * ready // max(1, wanted))
    return Progress(f"{version}, {ready} of {wanted} ready", 100, done=True)


def last_words(agent: Client, name: str, role: Mapping[str, Any], version: str) -> str:
    """What its processes wrote last on all nodes, for an error; only those that failed where that is known."""
    entries = (role.get("failed_versions") or {}).get(version, {}).get("entries") or [""]

    def ask(place: tuple[str, str]) -> list[tuple[str, OutputLine]]:
        node, entry = place
        try:
            part = read_output(agent, name, node, last=LAST_LINES, **({"process": entry} if entry else {}))
        except ClientError:
            return []
        return [(node, line) for line in part.lines]

    preload_msgspec_types()
    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        found = [one for lines in pool.map(ask, itertools.product(role.get("nodes") or (), entries)) for one in lines]
    found.sort(key=lambda one: one[1].at)
    return "".join(f"\n    {node} {line.instance}: {line.shown}" for node, line in found[-LAST_LINES:])
