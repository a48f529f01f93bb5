"""Fetch images from other nodes: the manifest, then the missing objects in batches."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from typing import Final

import msgspec

from manor.host.kernel.timed_wait import wait_at_most
from manor.image_delivery.batches import IN_FLIGHT, BatchQueue
from manor.model.delivery_errors import BadUsage, Busy, DeliveryError, DiskFailed, ImageMalformed, NameTaken, NotBegun
from manor.model.limits import RESTART_WITHIN_S
from manor.verwalter.election.node import Node
from manor.verwalter.images.peer_client import PeerClient
from manor.verwalter.images.store import ImageStore, in_delivery_thread

log = logging.getLogger(__name__)

FETCH_WITHIN_S: Final = 1800.0
# Failures are reported only after this time, because the only source may be restarting.
REPORT_AFTER_S: Final = RESTART_WITHIN_S
# Each round tries this many random nodes besides the known sources. Trying all would overload a large cluster.
RANDOM_SOURCES: Final = 3
# After a disk failure or another refusal, a fetch waits this long, or until the image is requested again.
DISK_RETRY_S: Final = 10.0
RELEASE_WITHIN_S: Final = 1.0
BACKOFF_RANGE_S: Final = (0.1, 5.0)
# Each pause is this share of the time waited so far.
BACKOFF_FACTOR: Final = 0.1


class Fetcher:
    """Runs at most one background fetch per image. Failures are reported in the node's `delivery` error."""

    def __init__(self, node: Node, client: PeerClient, store: ImageStore) -> None:
        self._node, self._client, self._store = node, client, store
        self._running: dict[tuple[str, str, str], tuple[asyncio.Task[None], set[str]]] = {}
        self._requested = asyncio.Event()

    def start(self, sandbox: str, name: str, id: str, *, holders: set[str]) -> None:
        """Start fetching an image in the background.

        `holders` are the ids of nodes that probably have the image. A fetch in progress learns of them.
        """
        key = sandbox, name, id
        if key not in self._running:
            task = asyncio.create_task(self._fetch(sandbox, name, id, holders))
            task.add_done_callback(lambda _task: self._running.pop(key))
            self._running[key] = task, holders
        self._running[key][1].update(holders)
        self._requested.set()

    async def _fetch(self, sandbox: str, name: str, id: str, holders: set[str]) -> None:
        errors, receiver, image = self._node.errors, self._store.receiver, f"{sandbox}/{name}"
        started = failing_since = time.monotonic()
        reason, begun = "no reachable node has it", None
        # This is true while the reported error comes from `begin`.
        was_refused = False
        while time.monotonic() < started + FETCH_WITHIN_S:
            for source, address in self._sources(holders):
                has_begun = begun is not None
                try:
                    if begun is None or source not in holders:
                        holders.discard(source)
                        manifest = await self._client.request(source, "GET", f"manifest/{id}")
                        holders.add(source)
                    if begun is None:
                        begun, has_begun = await self._store.begin(sandbox, name, manifest), True
                    # Only an error from `begin` is cleared here, because `begin` cannot tell if a later step will work.
                    if was_refused:
                        was_refused = False
                        errors.set("delivery", None, image)
                    if begun["state"] != "have":
                        await self._transfer(source, sandbox, name, id)
                        # If the commit fails, the next `begin` lists the corrupt objects.
                        begun = None
                        await in_delivery_thread(receiver.commit, sandbox, name, id)
                except NotBegun:
                    # The delivery was discarded while it waited for a source.
                    begun = None
                except (DiskFailed, NameTaken, BadUsage, ImageMalformed) as error:
                    # Another source would not help with these errors.
                    errors.set("delivery", f"{image}: {error}", image)
                    await self._wait_for_repair()
                    begun, was_refused, failing_since = None, not has_begun, time.monotonic()
                    break
                except Busy:
                    # Waiting for a free source is not a failure.
                    failing_since = time.monotonic()
                except (DeliveryError, OSError) as error:
                    if source in holders:
                        # The next attempt calls `begin`, which checks the disk again.
                        reason, begun = str(error), None
                    log.info("delivery.fetch_failed image=%s source=%s reason=%s", name, address, error)
                else:
                    errors.set("delivery", None, image)
                    self._store.report_change()
                    return
            if time.monotonic() > failing_since + REPORT_AFTER_S:
                errors.set("delivery", f"{image}: {reason}", image)
            least_s, most_s = BACKOFF_RANGE_S
            await asyncio.sleep(min(max(least_s, BACKOFF_FACTOR * (time.monotonic() - started)), most_s))
        # If the image is still missing, the error stays, and catch-up starts the next fetch.
        if (sandbox, name) not in self._store.missing():
            errors.set("delivery", None, image)

    async def _wait_for_repair(self) -> None:
        self._requested.clear()
        await wait_at_most(self._requested, DISK_RETRY_S)

    def _sources(self, holders: set[str]) -> list[tuple[str, str]]:
        """Return the ids and addresses to try in one round."""
        members = [
            (member.id, member.address)
            for member in self._node.membership.members.values()
            if member.address is not None
        ]
        random.shuffle(members)
        others = [member for member in members if member[0] not in holders]
        return [member for member in members if member[0] in holders] + others[:RANDOM_SOURCES]

    async def _transfer(self, source: str, sandbox: str, name: str, id: str) -> None:
        await self._download(source, sandbox, name, id)
        times = (await self._client.request(source, "GET", f"times/{sandbox}/{name}")).decode(errors="replace")
        await in_delivery_thread(self._store.receiver.set_times, sandbox, name, id, times)

    async def _download(self, source: str, sandbox: str, name: str, id: str) -> None:
        receiver, path = self._store.receiver, f"objects/{sandbox}/{id}"
        queue = BatchQueue(await in_delivery_thread(receiver.missing_ranges, sandbox, name, id))
        errors: list[DeliveryError] = []

        async def copy_batches() -> None:
            try:
                while not errors and (batch := queue.take()):
                    started = time.monotonic()
                    body = await self._client.request(source, "POST", path, msgspec.json.encode(batch))
                    queue.record(batch, time.monotonic() - started)
                    await in_delivery_thread(receiver.write, sandbox, name, id, body)
            except DeliveryError as error:
                errors.append(error)

        await asyncio.gather(*(copy_batches() for _ in range(IN_FLIGHT)))
        # Releasing the source's slot may fail, because the slot also expires by itself.
        with contextlib.suppress(DeliveryError):
            await self._client.request(source, "POST", path, timeout_s=RELEASE_WITHIN_S)
        if errors:
            raise max(errors, key=lambda error: isinstance(error, DiskFailed))
