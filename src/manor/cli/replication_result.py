"""End a deployment or a rollback only when its volumes are replicated as declared, and their services run on them."""

from __future__ import annotations

from collections.abc import Callable, Collection

from manor.delivery.retry import retrying
from manor.deployment.replicated_volumes import wait_for_volumes
from manor.deployment.services import ClusterView, schedule_of
from manor.http.client import Client
from manor.verwalter.projects.storage import describe_storage
from manor.verwalter.projects.volumes import users_of
from manor.volumes.replication import format_capacity, volume_of


def report_replication(agent: Client, roles: Collection[str], say: Callable[[str], None]) -> None:
    """Raises ManorError."""
    scheduled = schedule_of(retrying(lambda: agent.get("/v1/schedule"))).get("roles") or {}
    parts = [part for name, part in scheduled.items() if name in roles]
    keys = [f"{part['sandbox']}/{name}" for part in parts for name in part.get("volume_options", ())]
    if not keys:
        return
    from manor.volume_operations.verify import wait_until_ready  # other deployments start without its imports

    volumes = wait_for_volumes(agent, keys, say)
    view = ClusterView.fetch(agent)
    wait_until_ready(agent, sorted({user for key in keys for user in users_of(view.schedule, key)}), say)
    for volume in volumes:
        say(f"{volume.name} is replicated ({format_capacity(volume.size)}), and in use on {volume.node}")
        if volume.obstacle:
            say(f"warning: {volume.name} cannot fail over: {volume.obstacle}")
    for image in describe_storage(view.schedule, view.nodes).unused_images:
        if (key := volume_of(image)) in keys:
            say(f"{key} no longer uses its old image; `manor storage remove {image}` deletes that")
