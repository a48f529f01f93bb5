"""Call `manor.backup.on_node` as root over SSH."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import msgspec

from manor.backup.config import TRANSFER_WITHIN_S
from manor.backup.model import BackupFailed, Snapshot
from manor.backup.protocol import Request, Response
from manor.cli.volume_transfer import Transfer
from manor.provision.remote import Remote
from manor.verwalter.models import NodeInfo
from manor.verwalter.projects.volumes import Inventory, take_inventory

_CALL: Final = """
[ -e /lib/systemd/system/manor-backup.service ] || { echo 'has an older release; run `manor setup`' >&2; exit 1; }
exec /usr/lib/manor/bin/python3 -Im manor.backup.on_node
"""


def call(remote: Remote, request: Request) -> Response:
    """Raises BackupFailed, RemoteFailed."""
    output = remote.run(_CALL, data=msgspec.json.encode(request), timeout_s=TRANSFER_WITHIN_S)
    response = msgspec.json.decode(output, type=Response)
    if response.failure is not None:
        raise BackupFailed(response.failure.cause, f"{remote.login}: {response.failure.text}")
    return response


@dataclass(frozen=True, slots=True)
class BackupNodes:
    transfer: Transfer

    def inventory(self) -> Inventory:
        return take_inventory(self.transfer.schedule(), self.transfer.agent.get("/v1/nodes", dict[str, NodeInfo]))

    def call(self, node: str, request: Request) -> Response:
        return call(self.transfer.remote(node), request)

    def list_snapshots(self) -> Response:
        return self.call(self.transfer.agent.get("/v1/status")["hostname"], Request(operation="list"))

    def back_up(self, key: str) -> Snapshot | None:
        """None if the volume is excluded."""
        response = self.call(self.transfer.pins()[key].host, Request(operation="back-up", volume=key))
        return next(iter(response.snapshots), None)
