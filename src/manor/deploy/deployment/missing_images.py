"""Find the images of a release that a node lacks."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path

from manor.deploy.client.connection import Connection
from manor.deploy.client.wait import retry
from manor.deploy.deployment.release import BuiltRelease
from manor.http.client import Client
from manor.model.responses import NodeInfo


def undelivered_images(agent: Client | Connection, release: BuiltRelease) -> dict[str, Path]:
    """Return the images that a live node may lack, layers first. Only vagga's names stand for the content."""
    nodes = retry(lambda: agent.get("/v1/nodes", dict[str, NodeInfo]))
    live = [node for node in nodes.values() if node.state != "dead"] or [NodeInfo()]
    held = [images_on(node, release.sandbox) for node in live]
    return {
        name: path
        for name, path in (release.layers() | release.images()).items()
        if release.source_of(path).name is None or not all(name in images for images in held)
    }


def images_on(node: NodeInfo, sandbox: str) -> Collection[str]:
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
