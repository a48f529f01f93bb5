"""A worker's requests to verwalter, on its own node and on others. Nodes need no further port for a transfer."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from manor.data.backup.agent_client import agent_at
from manor.data.backup.snapshots import BackupSnapshot
from manor.data.transfer.order import Order
from manor.host.volumes.presence import OWN_VOLUMES_FILE, read_own_volumes
from manor.http.client import Client, NoConnection
from manor.http.trust.keys import ClusterKeys
from manor.http.trust.requests import sign
from manor.model.volumes.operation import OperationView, Progress


@dataclass(frozen=True, slots=True)
class Agents:
    """Sends a worker's requests to verwalter.

    Methods raise ManorError. They read the cluster key and the address each time, because both may change.
    """

    order: Order
    own_volumes: Path = Path("/var/lib/verwalter", OWN_VOLUMES_FILE)

    def report(self, progress: Progress) -> OperationView:
        path = f"/v1/volume-operations/{self.order.id}/progress"
        return self._client(self.order.node).send("POST", path, progress, OperationView)

    def exchange(self, node: str, message: bytes) -> bytes:
        """Send a message to the worker on another node, and return its response."""
        return self._request(node, "POST", f"/v1/volume-operations/{self.order.id}/data", message)

    def download(self, stored: BackupSnapshot, file: IO[bytes]) -> None:
        """Copy a backup from the node that stores it; see `verwalter/backup_store.py`."""
        while True:
            name = f"{stored.volume}/{stored.id}/{file.tell()}"
            sealed = self._request(stored.node, "GET", f"/v1/backups/{name}", None)
            if not file.write(ClusterKeys.read().purpose("backup").open(name.encode(), sealed)):
                return

    def _request(self, node: str, method: str, path: str, body: bytes | None) -> bytes:
        client = self._client(node)
        response = client.ask(method, path, body)
        client.check(method, path, response)
        return response.body

    def _client(self, node: str) -> Client:
        keys = ClusterKeys.read().purpose("node-report")
        own = self.order.peers[self.order.node]
        peer = self.order.peers[node]

        def signer(method: str, path: str, body: bytes) -> str:
            return sign(keys, method=method, path=path, body=body, node_id=own.id, to=peer.id, now=time.time())

        try:
            address = read_own_volumes(self.own_volumes).agent
        except OSError as error:
            raise NoConnection(f"cannot read verwalter's address: {error}") from error
        return agent_at(address, signer, None if peer is own else peer.address)
