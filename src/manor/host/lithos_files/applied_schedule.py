"""applied.json: how far an orchestrator has applied a schedule in this boot. It is stored beside the service map."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Final

import msgspec

from manor.host.lithos_files.processes import ProcessEntry
from manor.host.lithos_files.service_map_file import standby_path

APPLIED_SCHEDULE_FILE: Final = "applied.json"


class ScheduledDaemon(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of a processes file as the schedule wants it. Only a digest is stored, because it has variables."""

    digest: str
    instances: int

    @classmethod
    def of(cls, entry: ProcessEntry) -> ScheduledDaemon:
        # The schedule has the key beside its entries.
        config = msgspec.structs.replace(entry, layer_key=None).instance_config
        digest = hashlib.sha256(config.encode(errors="backslashreplace")).hexdigest()
        return cls(digest=digest, instances=entry.instances)


class AppliedSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """The last schedule that a node got from a leader, and the sandboxes whose processes files follow it."""

    boot_id: str  # in which it got the schedule
    nodes: int  # the members of the cluster, this one included
    applied: tuple[str, ...] = ()
    pending: tuple[str, ...] = ()  # not rendered yet in that boot, or without success
    daemons: dict[str, dict[str, ScheduledDaemon]] = {}  # of the pending sandboxes, where that is known
    # These are of the volumes that it gives this node. A file stored by 1.0.0 or earlier may lack them.
    generations: dict[str, int] | None = None

    def confirms(self, sandbox: str, boot_id: str) -> bool:
        """Return whether the sandbox's processes file is current in this boot.

        A template may write to any sandbox, so one that no role names has to wait for all roles.
        """
        return self.boot_id == boot_id and (sandbox in self.applied or not self.pending)


def read_applied_schedule(path: Path) -> AppliedSchedule | None:
    """Read the file, or its copy in /run; None on a machine without an orchestrator. Raises OSError, ValueError."""
    for candidate in (standby_path(path), path):
        try:
            with open(os.open(candidate, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
                return msgspec.json.decode(file.read(os.fstat(file.fileno()).st_size), type=AppliedSchedule)
        except FileNotFoundError:
            continue
        except msgspec.MsgspecError as error:
            raise ValueError(f"{candidate}: {error}") from error
    return None
