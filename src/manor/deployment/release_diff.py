"""Compare a release with the cluster: which images are missing, and which services would change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from manor.delivery.project_section import without_project_section
from manor.delivery.releases import encode_release
from manor.delivery.retry import retrying
from manor.deployment.release import Release
from manor.deployment.updates import destination
from manor.http.client import Client, Refused
from manor.verwalter.scheduler.roles.releases import declared_role
from manor.verwalter.scheduler.versions import Version, read_versions


def differs(agent: Client, release: Release, present: Mapping[str, Any]) -> bool:
    """Whether the release differs from the one that is running or being rolled out.

    The node compares: it accepts the same content under an existing version, and responds 409 to anything else.
    """
    current = destination(present)
    if not current:
        return True
    path = f"/v1/delivery/runtime/{release.name}/{current}?compare=1"
    if _is_stored(agent, path, release.metadata):
        return False
    unnamed = without_project_section(release.metadata)  # an older node counts that section as a change
    return unnamed == release.metadata or not _is_stored(agent, path, unnamed)


def _is_stored(agent: Client, path: str, metadata: Mapping[str, Any]) -> bool:
    try:
        retrying(lambda: agent.send("PUT", path, encode_release(metadata)))
    except Refused as error:
        if error.status == 409:
            return False
        raise
    return True


def undelivered_images(agent: Client, release: Release) -> dict[str, Path]:
    """Return the images that a live node may lack, layers first. Only vagga's names stand for the content."""
    nodes = retrying(lambda: agent.get("/v1/nodes")).values()
    reports = [node["report"] or {} for node in nodes if node.get("state") != "dead"] or [{}]
    held = [(report.get("sandboxes") or {}).get(release.sandbox, {}).get("images", ()) for report in reports]
    return {
        name: path
        for name, path in (release.layers() | release.other_images | {release.image_name: release.image}).items()
        if release.source_of(path).name is None or not all(name in images for images in held)
    }


def images_to_send(agent: Client, release: Release) -> Iterator[dict[str, Path]]:
    """Yield the undelivered images in groups, layers first, and ask the nodes again after each group.

    An upload can fill a disk, whose node then deletes an unused image that this release was going to reuse.
    """
    layers, sent = release.layers(), set[str]()
    while missing := {name: path for name, path in undelivered_images(agent, release).items() if name not in sent}:
        group = {name: path for name, path in missing.items() if name in layers} or missing
        sent.update(group)
        yield group


def describe_changes(
    agent: Client, release: Release, version: str | None, manual_counts: Mapping[str, int | None] = {}
) -> Iterator[str]:
    """Yield the lines of `--dry-run`, for a role that runs `version` with these counts set by hand."""
    layers = release.layers()
    yield from (f"would send {name}" for name in undelivered_images(agent, release) if name not in layers)
    try:
        current = agent.get(f"/v1/delivery/base/{release.name}/{version}")["release"] if version else {}
    except Refused as error:
        if error.status != 404:
            raise
        yield f"would replace {version}"  # an older node does not show its releases
        return
    yield from describe_differences(
        _contents(current), release.contents(), is_first=not current, manual_counts=manual_counts
    )


def _contents(metadata: Mapping[str, Any]) -> Version:
    return read_versions({"v0": metadata}).usable.get("v0") or Version()


def describe_differences(
    old: Version, new: Version, *, is_first: bool = False, manual_counts: Mapping[str, int | None] = {}
) -> Iterator[str]:
    """What the scheduler does when `new` follows `old`, by its own rule for which instances are replaced."""
    from manor.verwalter.scheduler.roles.role import daemon_setup

    before, after = (declared_role(one.role or {}, one.daemons, one.commands) for one in (old, new))
    for name in sorted(old.daemons | new.daemons):
        if name not in old.daemons or name not in new.daemons:
            yield f"would {'add' if name in new.daemons else 'remove'} {name}"
            continue
        was, will_be = before.daemons[name], after.daemons[name]
        is_same = daemon_setup(old.daemons[name], was) == daemon_setup(new.daemons[name], will_be)
        if not is_same or was.placement != will_be.placement:
            yield (
                f"would update {name}, which stays stopped" if manual_counts.get(name) == 0 else f"would replace {name}"
            )
        if was.instances != will_be.instances and isinstance(was.instances, int) and isinstance(will_be.instances, int):
            if (count := manual_counts.get(name)) is None:
                yield f"would scale {name} from {was.instances} to {will_be.instances}"
            else:
                yield f"would leave {name} at {count}, although the file says {will_be.instances}"
            was = msgspec.structs.replace(was, instances=will_be.instances)
        if changed := _changed_options(was, will_be, "placement", "variables", "resources", "volumes"):
            yield f"would change {changed} of {name}"
    for name in sorted(old.commands | new.commands):
        if (old.commands.get(name), before.commands.get(name)) != (new.commands.get(name), after.commands.get(name)):
            verb = "add" if name not in old.commands else "update" if name in new.commands else "remove"
            yield f"would {verb} the job {name}"
    yield from (f"would run {step.run}" for step in after.steps if step.run is not None)
    if not is_first and (changed := _changed_options(before, after, "daemons", "commands")):
        yield f"would change the settings for {changed}"


def _changed_options(old: msgspec.Struct, new: msgspec.Struct, *ignored: str) -> str:
    names = [name for name in old.__struct_fields__ if name not in ignored and getattr(old, name) != getattr(new, name)]
    return ", ".join(f"`{name.strip('_').replace('_', '-')}`" for name in names)
