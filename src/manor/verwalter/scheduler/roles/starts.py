"""What the first moments of an update's new instances mean for it: a failure that is final, or work to be awaited."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.shipped_volumes import binding_volumes

RESTARTS_MAX: Final = 2  # it may have started before its database; more is a crash loop


def final_failure(this: RoleRound, slot: str) -> str | None:
    """Describe a new instance that has failed and will not be restarted, so that waiting is of no use."""
    for daemon in this.changed_daemons(slot):
        for host, instance in _instances(this, daemon, slot):
            if instance["state"] == "failed":
                return f"{daemon} on {host} {instance.get('error') or 'has failed'}"
    return None


def initializing_daemon(this: RoleRound) -> str | None:
    """Return a daemon that is starting on a volume.

    A rollback must not stop it: half an import looks complete, and half an upgrade suits neither version.
    """
    update, slots = this.state.update, this.state.slots
    if update is None or update.backward:
        return None
    release = this.versions.usable.get(slots[update.target].version)
    for daemon in this.changed_daemons(update.target):
        is_patient = release is not None and daemon in release.daemons and release.daemons[daemon].patient
        if is_patient and binding_volumes(this, slots[update.target].daemons[daemon]):
            instances = (instance for _, instance in _instances(this, daemon, update.target))
            if any(one["state"] == "starting" and (one.get("restarts") or 0) <= RESTARTS_MAX for one in instances):
                return daemon
    return None


def _instances(this: RoleRound, daemon: str, slot: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """The reported instances of a daemon, with their nodes. An earlier release may have had the same entry names."""
    image = this.state.slots[slot].daemons[daemon].image
    for host, count in this.placed(daemon, slot).items():
        node = this.nodes.get(host)
        if node is None or node.state == "dead" or not node.instances:
            continue
        for name in this.instance_names(daemon, slot, host, count):
            instance = node.instances.get(f"{this.sandbox}/{name}")
            if instance is not None and instance["image"] in ("", image):
                yield host, instance
