"""Upload an image's missing objects through a node's HTTP API, in batches."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from manor.http.client import Client, Refused
from manor.image_delivery.batches import (
    BATCH_BYTES_MAX,
    BATCH_BYTES_MIN,
    IN_FLIGHT,
    PIECES_MAX,
    BatchQueue,
    Range,
    read_batch,
)
from manor.image_delivery.id_mapped import IdMapped
from manor.image_delivery.manifest import Manifest
from manor.model.delivery_errors import DeliveryError


class BegunDelivery(msgspec.Struct, frozen=True, kw_only=True):
    """A node's response to `begin`."""

    state: str = "wanted"  # or "have"
    objects: list[str] = []
    offsets: dict[str, int] = {}  # of the objects that have partly arrived
    staging: str = ""  # where rsync puts them, as `user`
    user: str = ""
    challenge: str = ""  # the node has the `offered` objects in another sandbox; see `proof.py`
    offered: list[str] = []


def wanted_ranges(manifest: Manifest, begun: BegunDelivery) -> list[Range]:
    """What a response to `begin` asks for, in the order of the tree, which suits both disks."""
    offsets = dict.fromkeys(begun.objects, 0) | begun.offsets
    objects = manifest.objects
    return [(name, offsets[name], objects[name].size - offsets[name]) for name in objects if name in offsets]


def upload_objects(
    agent: Client, path: str, ranges: list[Range], open_object: Callable[[str], int], on_percent: Callable[[int], None]
) -> None:
    """PUT the ranges to `path`. Raises ClientError, DeliveryError."""
    queue, lock = BatchQueue(ranges), threading.Lock()
    is_one_batch = queue.total_bytes <= BATCH_BYTES_MIN and len(ranges) <= PIECES_MAX

    def send_batches() -> None:
        try:
            # `keep_alive` closes its tunnel, which the next request would have to open again.
            with contextlib.nullcontext(agent) if is_one_batch else agent.keep_alive() as connected:
                while True:
                    with lock:  # two threads that read small files would mostly contend for the GIL
                        if not (batch := queue.take()):
                            return
                        body = read_batch(batch, open_object)
                    started = time.monotonic()
                    connected.send("PUT", path, body, object)
                    with lock:
                        before = queue.percent
                        queue.record(batch, time.monotonic() - started)
                        if queue.percent != before:
                            on_percent(queue.percent)
        finally:
            cancel()

    def cancel() -> None:
        with lock:
            queue.cancel()

    is_small = queue.total_bytes <= BATCH_BYTES_MAX and len(ranges) <= PIECES_MAX
    with ThreadPoolExecutor(IN_FLIGHT) as pool:
        try:
            senders = [pool.submit(send_batches) for _ in range(bool(ranges) if is_small else IN_FLIGHT)]
            errors = [error for sender in senders if (error := sender.exception())]
        finally:
            cancel()  # after Ctrl-C
    if errors:  # a disk error (5xx) ends the delivery, which is why the other connection is refused (4xx)
        raise max(errors, key=lambda error: error.status if isinstance(error, Refused) else 0)


def object_opener(root: Path, manifest: Manifest, inside: IdMapped | None) -> Callable[[str], int]:
    """Return a function that opens an object in the image's tree, and raises DeliveryError."""
    top, objects = os.fsencode(root) + b"/", manifest.objects

    def open_object(name: str) -> int:
        path = top + objects[name].path
        try:
            return os.open(path, os.O_RDONLY) if inside is None else inside.open(path)
        except OSError as error:
            raise DeliveryError(f"{path.decode(errors='replace')}: {error.strerror}") from error

    return open_object
