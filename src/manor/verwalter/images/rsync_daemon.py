"""Supervise the rsync daemon from which other nodes fetch objects."""

from __future__ import annotations

import asyncio

from manor.delivery.errors import DeliveryError
from manor.delivery.receiver import OBJECTS
from manor.delivery.rsync_daemon import daemon_command, write_config
from manor.verwalter.election.node import Node
from manor.verwalter.images.store import ImageStore
from manor.verwalter.settings import Options


class RsyncDaemon:
    """Runs only on a node that has a cluster key and a sandbox."""

    def __init__(self, node: Node, store: ImageStore, options: Options) -> None:
        self._node, self._store, self._options = node, store, options
        self._process: asyncio.subprocess.Process | None = None
        self._configured: object = None

    async def run(self) -> None:
        """Keep the daemon running and its config current, until cancelled."""
        try:
            while True:
                try:
                    await self._reconcile()
                except (OSError, DeliveryError) as error:
                    self._node.errors.set("delivery", f"images are not shared with other nodes: {error}", "sharing")
                else:
                    self._node.errors.set("delivery", None, "sharing")
                await asyncio.sleep(1.0)
        finally:
            if self._process is not None and self._process.returncode is None:
                self._process.terminate()

    async def _reconcile(self) -> None:
        keys, process = self._node.cluster_keys, self._process
        objects = {name: place.image_dir / OBJECTS for name, place in self._store.sandboxes.items()}
        if keys is None or not objects:
            return
        members = [member.address for member in self._node.membership.members.values() if member.address]
        wanted, is_running = (keys, members, objects), process is not None and process.returncode is None
        if is_running and self._configured == wanted:
            return
        address, port = self._options.identity.host, self._options.settings.delivery.port
        config = await asyncio.to_thread(
            write_config, self._store.state_dir, address, port, objects, members, keys.purpose("delivery")
        )
        self._configured = wanted
        if not is_running:
            null = asyncio.subprocess.DEVNULL
            self._process = await asyncio.create_subprocess_exec(*daemon_command(config), stdin=null, stderr=null)
            if process is not None:
                raise DeliveryError(f"rsync exited with status {process.returncode}")
