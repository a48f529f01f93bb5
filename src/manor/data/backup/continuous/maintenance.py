"""What a node does to its continuous backups now and then, or for a restore. Functions raise ManorError and OSError."""

from __future__ import annotations

import contextlib
from functools import partial
from itertools import islice
from typing import Final

from manor.config.polling import polls, wait_for
from manor.data.backup.continuous import increments, retention, second_copy
from manor.data.backup.continuous.base import NEW_BASE_FILE
from manor.data.backup.continuous.catch_up import CATCH_UP_FILE
from manor.data.backup.continuous.model import Listing
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.continuous.streamer import SPOOLS
from manor.data.backup.leader_contact import is_cut_off
from manor.data.backup.node import Node
from manor.host.kernel.files import remove_tree

_CAUGHT_UP_WITHIN_S: Final = 60.0
_IDS_AT_ONCE: Final = 2000


def forget_expired(node: Node, now: int) -> int:
    """Forget what this node's volumes no longer need, and return how many snapshots that were.

    The next scheduled backup frees their space. What is left of a deleted volume is its last node's to forget.
    """
    if is_cut_off():
        return 0
    config = node.config()
    restic = node.restic()
    listing = list_continuous(restic)
    pins = node.schedule().all_pins
    window_ms = int(1000 * (config.window_s or 0))
    expired: set[str] = set()
    for (key, volume_id), (writer, own) in _by_identity(listing, config.cluster).items():
        pin = pins.get(key)
        if (writer if pin is None else pin.host) == node.name:
            is_present = pin is not None and pin.id == volume_id
            expired |= retention.expired(own, now=now, window_ms=window_ms, keeps_last=is_present and window_ms > 0)
    ids = iter(sorted(expired))
    while batch := list(islice(ids, _IDS_AT_ONCE)):
        restic.run_unlocking(["forget", "--quiet", *batch])
    return len(expired)


def _by_identity(listing: Listing, cluster: str) -> dict[tuple[str, str], tuple[str, Listing]]:
    """Return the node that wrote last and the snapshots, for each name and id of a volume."""
    parts: dict[tuple[str, str], Listing] = {}
    writers: dict[tuple[str, str], tuple[int, str]] = {}

    def part_of(volume: str, volume_id: str, generation: int, writer: str) -> Listing:
        writers[volume, volume_id] = max(writers.get((volume, volume_id), (0, "")), (generation, writer))
        return parts.setdefault((volume, volume_id), Listing())

    for piece in listing.pieces:
        if (stream := piece.stream).cluster == cluster:
            part_of(stream.volume, stream.volume_id, stream.generation, stream.node).pieces.append(piece)
    for settings in listing.settings:
        if (stream := settings.stream).cluster == cluster:
            part_of(stream.volume, stream.volume_id, stream.generation, stream.node).settings.append(settings)
    for base in listing.bases:
        if base.cluster == cluster:
            part_of(base.volume, base.volume_id, base.generation, base.node).bases.append(base)
    for increment in listing.increments:
        if increment.cluster == cluster:
            part = part_of(increment.volume, increment.volume_id, increment.generation, increment.node)
            part.increments.append(increment)
    return {identity: (writers[identity][1], part) for identity, part in parts.items()}


def upload_silent_copies(node: Node) -> bool:
    for copy in filter(second_copy.is_silent, second_copy.find_copies(node)):
        second_copy.upload_copy(node, copy)
    return True


def upload_wal(node: Node, project: str) -> None:
    """Upload the WAL that this node has of a project, and wait up to a minute for that."""
    # A stream that has just ended, as after a move, may still be uploading.
    streamed = node.directory.glob(f"volumes/{project}/*/{SPOOLS}/*")
    requests = {spool.parent.with_name(CATCH_UP_FILE) for spool in streamed}
    for request in requests:
        request.touch()
    for copy in second_copy.find_copies(node, project):
        # The copy is missing if it has just been uploaded.
        with contextlib.suppress(FileNotFoundError):
            second_copy.upload_copy(node, copy)
    wait_for(lambda: not any(request.exists() for request in requests), _CAUGHT_UP_WITHIN_S, 0.1)


def request_base(node: Node, key: str) -> None:
    """Have a volume's stream take a new base, if it has one."""
    if any(node.directory_of(key).glob(f"{SPOOLS}/*")):
        (node.directory_of(key) / NEW_BASE_FILE).touch()


def catch_up(node: Node, project: str) -> list[str]:
    """Upload what this node has of a project's latest writes. Return the volumes whose increments are now current.

    That takes less time than the restore or move that follows, which copies the whole volume.
    """
    if not node.has_continuous_backups():
        return []
    upload_wal(node, project)
    pins = node.schedule().all_pins
    current = []
    for key, status in node.statuses().items():
        continuity = status.continuity
        is_own = key.partition("/")[0] == project and key in pins and pins[key].host == node.name
        if not is_own or continuity is None or continuity.is_wal or not node.target(key).path.exists():
            continue
        with contextlib.suppress(BlockingIOError):
            back_up = partial(_back_up_when_free, node, key, is_streamable=not continuity.obstacle)
            if (increment := back_up()).has_stored_files:
                # A second pass confirms the first increment, or becomes its witness (see `LaterFiles`).
                increment = back_up()
            if increment.protected_until:
                current.append(key)
    return current


def _back_up_when_free(node: Node, key: str, *, is_streamable: bool) -> increments.Increment:
    """Take an increment, after waiting up to a minute for a running backup. Then raises BlockingIOError."""
    for _ in polls(_CAUGHT_UP_WITHIN_S, 0.1):
        with contextlib.suppress(BlockingIOError):
            return increments.back_up_changes(node, key, is_streamable=is_streamable)
    raise BlockingIOError


def remove_leftovers(node: Node) -> None:
    """Delete what continuous backups have left on this node, now that they are off."""
    for path in (*node.directory.glob(f"volumes/*/*/{SPOOLS}"), *node.wal_copies.glob("*")):
        remove_tree(path)
    # Nothing expires while backups are disabled altogether.
    is_disabled = not node.config_file.exists()
    for key, status in node.statuses().items():
        if status.continuity is not None or status.awaited_since is not None or status.final_spans:
            spans = status.continuity.closed_spans() if status.continuity and is_disabled else ()
            node.update_status(key, continuity=None, awaited_since=None, final_spans=spans)
