"""Call `manor.backup.on_node` as root over SSH."""

from __future__ import annotations

import shlex
import subprocess
from dataclasses import dataclass
from typing import Final

import msgspec

from manor.backup.config import STORED_DIRECTORY, TRANSFER_WITHIN_S, UPLOADS_DIRECTORY
from manor.backup.model import STORED, BackupFailed, Snapshot
from manor.backup.protocol import Request, Response
from manor.cli.volume_transfer import Transfer, run_on
from manor.config.errors import ManorError
from manor.provision.remote import Remote
from manor.verwalter.models import NodeInfo
from manor.verwalter.projects.volumes import Inventory, take_inventory

THIS_CLUSTER: Final = "this"  # in place of its id
_CALL: Final = """
[ -e /lib/systemd/system/manor-backup.service ] || { echo 'has an older release; run `manor setup`' >&2; exit 1; }
exec /usr/lib/manor/bin/python3 -Im manor.backup.on_node
"""


def is_selected(key: str, name: str | None) -> bool:
    """Whether a volume is the one named, or belongs to the project named."""
    return name in (None, key, key.partition("/")[0])


def short_id(snapshot: Snapshot) -> str:
    return snapshot.id if snapshot.method == STORED else snapshot.id[:8]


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

    def list_stored(self, name: str | None) -> list[Snapshot]:
        """The files that roles' `backups` keep on the live nodes, once for each node that has one."""
        nodes = sorted(self.inventory().live_nodes)
        found = (one for node in nodes for one in self.call(node, Request(operation="list-stored")).snapshots)
        return [one for one in found if is_selected(one.volume, name)]

    def stage(self, snapshot: Snapshot, key: str, node: str, *, may_defer: bool = False) -> Response:
        """Prepare a snapshot on `node` as the next content of the volume `key`."""
        if snapshot.method == STORED and snapshot.node != node:
            self._copy_stored(snapshot, node)
        request = Request(
            operation="stage", volume=key, snapshot=snapshot, transfer=self.transfer.id, may_defer=may_defer
        )
        return self.call(node, request)

    def _copy_stored(self, snapshot: Snapshot, node: str) -> None:
        """Through this machine, because nodes have no SSH keys."""
        read = shlex.join(["cat", f"{STORED_DIRECTORY}/{snapshot.volume}/{snapshot.id}"])
        script = 'umask 077; rm -rf "$0"; mkdir -p "$0"; cat > "$0/$1"'
        write = shlex.join(["sh", "-ec", script, f"{UPLOADS_DIRECTORY}/{snapshot.volume}", snapshot.id])
        command = self.transfer.remote(snapshot.node).command(read)
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as reader:
            run_on(node, self.transfer.remote(node).command(write), stdin=reader.stdout)
        if reader.returncode != 0:
            raise ManorError(f"cannot read {snapshot.id} on {snapshot.node}")

    def back_up(self, key: str) -> Snapshot | None:
        """None if the volume is excluded."""
        response = self.call(self.transfer.pins()[key].host, Request(operation="back-up", volume=key))
        return next(iter(response.snapshots), None)
