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
REPORT_AFTER_S: Final = RESTART_WITHIN_S  # of failures: the only source may be restarting
RANDOM_SOURCES: Final = 3  # tried per round besides the known ones; trying all would overload a large cluster
DISK_RETRY_S: Final = 10.0  # also after other refusals; or sooner, when the image is requested again
RELEASE_WITHIN_S: Final = 1.0
BACKOFF_RANGE_S: Final = (0.1, 5.0)
BACKOFF_FACTOR: Final = 0.1  # of the time waited so far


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
        was_refused = False  # by `begin`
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
                    if was_refused:  # an error from a later step stays, because `begin` does not detect its cause
                        was_refused = False
                        errors.set("delivery", None, image)
                    if begun["state"] != "have":
                        await self._transfer(source, sandbox, name, id)
                        begun = None  # if the commit fails, the next `begin` lists the corrupt objects
                        await in_delivery_thread(receiver.commit, sandbox, name, id)
                except NotBegun:  # discarded while it waited for a source
                    begun = None
                except (DiskFailed, NameTaken, BadUsage, ImageMalformed) as error:  # another source would not help
                    errors.set("delivery", f"{image}: {error}", image)
                    await self._wait_for_repair()
                    begun, was_refused, failing_since = None, not has_begun, time.monotonic()
                    break
                except Busy:
                    failing_since = time.monotonic()  # waiting for a free source is not a failure
                except (DeliveryError, OSError) as error:
                    if source in holders:
                        reason, begun = str(error), None  # `begin` checks the disk again
                    log.info("delivery.fetch_failed image=%s source=%s reason=%s", name, address, error)
                else:
                    errors.set("delivery", None, image)
                    self._store.report_change()
                    return
            if time.monotonic() > failing_since + REPORT_AFTER_S:
                errors.set("delivery", f"{image}: {reason}", image)
            least_s, most_s = BACKOFF_RANGE_S
            await asyncio.sleep(min(max(least_s, BACKOFF_FACTOR * (time.monotonic() - started)), most_s))
        if (sandbox, name) not in self._store.missing():  # otherwise catch-up starts the next fetch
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
        with contextlib.suppress(DeliveryError):  # the source's slot also expires by itself
            await self._client.request(source, "POST", path, timeout_s=RELEASE_WITHIN_S)
        if errors:
            raise max(errors, key=lambda error: isinstance(error, DiskFailed))
