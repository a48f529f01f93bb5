"""Find where deployed services keep data outside named volumes, which no backup has."""

from __future__ import annotations

from collections.abc import Iterator

from manor.data.backup.isolated import resolve_daemons
from manor.data.backup.node import Node
from manor.host.lithos_files.container import DataVolume, Persistent
from manor.model.views.protection import UnnamedData


def find_unnamed_data(node: Node) -> Iterator[UnnamedData]:
    """Yield the writable mounts of the daemons whose images this node has, also of stopped ones.

    A job is left out, because its anonymous volumes end with each run. Raises ManorError, OSError.
    """
    schedule = node.schedule()
    for project, role in schedule.roles.items():
        slot = schedule.slots_of(project).get(schedule.partial_state_of(project).slot)
        if slot is None or role.sandbox is None or not role.is_deployed:
            continue
        for instance in resolve_daemons(node.master, role.sandbox, slot.daemons):
            for path, mount in instance.container.volumes.items():
                is_anonymous = isinstance(mount, DataVolume) and mount.name is None and not mount.read_only
                if is_anonymous or isinstance(mount, Persistent):
                    service = instance.name.process
                    yield UnnamedData(sandbox=role.sandbox, service=service, path=path, is_anonymous=is_anonymous)
