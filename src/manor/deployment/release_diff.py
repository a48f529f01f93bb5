"""Compare a release with the cluster: whether it runs already, and which images are missing."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from manor.client.wait import retry
from manor.delivery.project_section import without_project_section
from manor.delivery.releases import encode_release, without_mounts
from manor.deployment.release import BuiltRelease
from manor.http.client import Client, Refused
from manor.model.responses import NodeInfo, RoleInfo


def differs(agent: Client, release: BuiltRelease, present: RoleInfo) -> bool:
    """Return whether the release differs from the one that is running or being rolled out.

    The node compares: it accepts the same content under an existing version, and responds 409 to anything else.
    """
    current = present.destination
    if not current:
        return True
    path = f"/v1/delivery/runtime/{release.name}/{current}?compare=1"
    forms: list[Mapping[str, Any]] = [release.metadata]
    for strip in (without_mounts, without_project_section):  # an older node counts these parts as a change
        older_form = strip(forms[-1])
        if older_form != forms[-1]:
            forms.append(older_form)
    return not any(_is_stored(agent, path, form) for form in forms)


def _is_stored(agent: Client, path: str, metadata: Mapping[str, Any]) -> bool:
    try:
        retry(lambda: agent.send("PUT", path, encode_release(metadata)))
    except Refused as error:
        if error.status == 409:
            return False
        raise
    return True


def undelivered_images(agent: Client, release: BuiltRelease) -> dict[str, Path]:
    """Return the images that a live node may lack, layers first. Only vagga's names stand for the content."""
    nodes: dict[str, NodeInfo] = retry(lambda: agent.get("/v1/nodes", dict[str, NodeInfo]))
    live = [node for node in nodes.values() if node.state != "dead"] or [NodeInfo()]
    held = [_images_on(node, release.sandbox) for node in live]
    return {
        name: path
        for name, path in {**release.layers(), **release.other_images, release.image_name: release.image}.items()
        if release.source_of(path).name is None or not all(name in images for images in held)
    }


def _images_on(node: NodeInfo, sandbox: str) -> Collection[str]:
    if node.report is None or sandbox not in node.report.sandboxes:
        return ()
    return node.report.sandboxes[sandbox].images


def images_to_send(agent: Client, release: BuiltRelease) -> Iterator[dict[str, Path]]:
    """Yield the undelivered images in groups, layers first, and ask the nodes again after each group.

    An upload can fill a disk, whose node then deletes an unused image that this release was going to reuse.
    """
    layers = release.layers()
    sent = set[str]()
    while missing := {name: path for name, path in undelivered_images(agent, release).items() if name not in sent}:
        group = {name: path for name, path in missing.items() if name in layers} or missing
        sent.update(group)
        yield group


def describe_uploads(agent: Client, release: BuiltRelease) -> list[str]:
    """Return a line of `--dry-run` for each image that a node lacks."""
    layers = release.layers()
    return [f"would send {name}" for name in undelivered_images(agent, release) if name not in layers]
