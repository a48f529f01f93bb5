"""`manor backup list` and `manor backup remove`: off-site backups, those stored on nodes, and saved files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby

import msgspec
from msgspec.structs import replace

from manor.cli.confirmation import confirm
from manor.cli.data.backup_spans import describe_spans, span_document
from manor.cli.runner import Context
from manor.config.display import format_size
from manor.config.errors import ManorError
from manor.data.backup import history
from manor.data.backup.choice.facts import is_selected
from manor.data.backup.continuous import moments
from manor.data.backup.history import THIS_CLUSTER, format_time, short_id
from manor.data.backup.protocol import ReadStatus, RemoveSnapshot
from manor.data.backup.snapshots import BackupSnapshot, StoredBackup
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.lookup import require_known
from manor.data.volume_operations.release_times import fetch_periods
from manor.deploy.client import changes
from manor.host.backup_settings import NOT_ENABLED
from manor.http.agent_clock import cluster_time
from manor.model.backup_status import VolumeBackupStatus
from manor.model.volumes.node_copies import shared_name
from manor.model.volumes.pin import VolumePin

_HEADER = ("VOLUME", "TIME", "METHOD", "SNAPSHOT", "CLUSTER", "SIZE", "PLACE", "DRILL", "NOTE")


def selected_name(context: Context, volumes: Collection[str]) -> str | None:
    """Return the PROJECT or PROJECT/VOLUME that a command acts on, or None for all volumes."""
    name: str | None = context.options.name
    if name is None:
        return context.project.narrowing_name
    if any(is_selected(key, name) for key in volumes):
        return name
    matches = [key for key in {*volumes, *map(shared_name, volumes)} if key.partition("/")[2] == name]
    matches = [key for key in matches if is_selected(key, context.project.compose_name)]
    if len(matches) > 1:
        raise ManorError(f"ambiguous volume `{name}`; name one of {', '.join(sorted(matches))}")
    return matches[0] if matches else name


def backed_up_name(context: Context, nodes: BackupNodes, *, stored_only: bool = False) -> str:
    """Return the PROJECT or PROJECT/VOLUME that the command names. It may exist only in backups."""
    name: str = context.options.name
    if "/" in name:
        return name
    volumes = set(nodes.transfer.pins())
    if not any(is_selected(key, name) for key in volumes):
        listing = nodes.list_all(None, stored_only=stored_only)
        volumes.update(listing.continuous.volumes(), (snapshot.volume for snapshot in listing.snapshots))
    return selected_name(context, volumes) or name


def list_backups(context: Context, nodes: BackupNodes) -> None:
    options = context.options
    pins = nodes.transfer.pins()
    name = backed_up_name(context, nodes, stored_only=options.stored) if options.name else selected_name(context, pins)
    listing = nodes.list_all(name, stored_only=options.stored)
    saved = {key: pin.saved for key, pin in pins.items() if pin.saved and is_selected(key, name) and not options.stored}
    spans = [span for span in moments.spans(listing.continuous) if is_selected(span.volume, name)]
    if name is not None and not (listing.snapshots or spans):
        require_known(nodes.transfer, nodes.inventory(), name)
    if not (listing.id or listing.snapshots or saved or options.stored):
        raise ManorError(NOT_ENABLED)
    statuses = _fetch_statuses(context, nodes, name)
    shared_sets = _sets_of_several_volumes(listing.snapshots)
    documents, rows = [], []
    now = int(cluster_time() * 1000)
    for copies in _traced(listing.snapshots, listing.id, pins, now):
        snapshot = copies[0]
        is_own = snapshot.cluster == listing.id
        is_stored = isinstance(snapshot, StoredBackup)
        place = ",".join(sorted(copy.node for copy in copies)) if is_stored else listing.place
        drill = _drill_result(snapshot, statuses.get(snapshot.volume))
        document = msgspec.to_builtins((replace(snapshot, cluster="") if is_stored else snapshot).record())
        # Programs expect the ids of one kind.
        if options.all or (is_stored == options.stored and not snapshot.is_spare):
            documents.append(document | {"place": place, "drill": drill})
        rows.append([
            snapshot.volume, format_time(snapshot.time), snapshot.method, short_id(snapshot),
            THIS_CLUSTER if is_own else snapshot.cluster[:8], format_size(snapshot.size), place, drill or "-",
            _note(snapshot, pins.get(snapshot.volume), now, shared_sets, is_own=is_own),
        ])  # fmt: skip
    for key, file in saved.items():
        rows.append(
            [key, format_time(file.ts), "saved", "-", THIS_CLUSTER, format_size(file.size), file.place, "-", ""]
        )
    if options.all:
        documents += [span_document(span, listing.place) for span in spans]
    context.print_listing(documents, _HEADER, rows)
    if not options.json:
        for line in describe_spans(spans, listing.id, statuses, partial(fetch_periods, nodes.transfer.agent)):
            print(line)
    if not (listing.id or options.stored):
        context.warn(f"off-site {NOT_ENABLED}")
    for key, status in statuses.items():
        for text in _failures(key, status):
            context.warn(text)


def _traced(
    snapshots: Sequence[BackupSnapshot], cluster: str, pins: Mapping[str, VolumePin], now: int
) -> list[list[BackupSnapshot]]:
    """Return each backup with its copies on other nodes, oldest first."""
    copies: dict[tuple[int, str, int, str], list[BackupSnapshot]] = {}
    by_volume = sorted(snapshots, key=lambda snapshot: snapshot.volume)
    for key, group in groupby(by_volume, lambda snapshot: snapshot.volume):
        for snapshot in history.trace(list(group), cluster, pins.get(key), now):
            copies.setdefault((snapshot.time, key, snapshot.sequence, snapshot.id), []).append(snapshot)
    return [copies[identity] for identity in sorted(copies)]


def _sets_of_several_volumes(snapshots: Sequence[BackupSnapshot]) -> set[str]:
    members = {(snapshot.in_set, snapshot.volume) for snapshot in snapshots if snapshot.in_set}
    counts = Counter((set_id, key.partition("/")[0]) for set_id, key in members)
    return {set_id for (set_id, _), count in counts.items() if count > 1}


def _note(
    snapshot: BackupSnapshot, pin: VolumePin | None, now: int, shared_sets: Collection[str], *, is_own: bool
) -> str:
    if snapshot.stale:
        return f"stale copy on {snapshot.node}"
    is_deleted = is_own and (pin is None or pin.id not in ("", snapshot.volume_id))
    if is_deleted:
        return "deleted volume"
    notes = ["spare"] if snapshot.is_spare else []
    if snapshot.in_set in shared_sets:
        notes.append(f"set {snapshot.in_set}")
    if snapshot.is_misdated(now):
        notes.append(f"wrong clock: dated {format_time(snapshot.recorded_time)}")
    return ", ".join(notes)


def _drill_result(snapshot: BackupSnapshot, status: VolumeBackupStatus | None) -> str | None:
    if status is None:
        return None
    if status.drill is not None and status.drill.failed and status.drilled == snapshot.id:
        return "failed"
    return "passed" if status.verified == snapshot.id else None


def _fetch_statuses(context: Context, nodes: BackupNodes, name: str | None) -> dict[str, VolumeBackupStatus]:
    inventory = nodes.inventory()
    homes = {key: volume.node for key, volume in inventory.volumes.items() if is_selected(key, name)}
    found: dict[str, VolumeBackupStatus] = {}
    for node in sorted(set(filter(None, homes.values())) - inventory.live_nodes):
        context.warn(f"the results of {node}, such as its drills, are missing: it is dead")
    for node in sorted(inventory.live_nodes.intersection(homes.values())):
        try:
            statuses = nodes.call(node, ReadStatus()).status.volumes
        except ManorError as error:
            context.warn(f"the results of {node} are missing: {error}")
        else:
            found |= {key: status for key, status in statuses.items() if homes.get(key) == node}
    return found


def _failures(key: str, status: VolumeBackupStatus) -> Iterator[str]:
    if status.failure:
        yield f"the last backup of {key} failed: {status.failure.text}"
    if status.continuity and status.continuity.failure:
        yield f"the continuous backup of {key} is interrupted: {status.continuity.failure.text}"
    if status.drill and status.drill.failed:
        yield f"the last drill of {key} failed: {status.drill.text}"
    if status.damage:
        yield f"{key}: {status.damage.text}"
    if status.retention_failure:
        yield f"old backups of {key} cannot be deleted: {status.retention_failure.text}"
    if status.load_failure:
        yield f"the dump of {key} cannot be loaded: {status.load_failure.text}"


def remove_backups(context: Context, nodes: BackupNodes) -> None:
    options = context.options
    snapshots = nodes.list_all(backed_up_name(context, nodes), on_all_nodes=True).snapshots
    doomed = []
    for id in dict.fromkeys(options.ids):
        found = [snapshot for snapshot in snapshots if id in (snapshot.id, short_id(snapshot))]
        if not found:
            raise ManorError(f"{options.name} has no backup `{id}`; see `manor backup list`")
        if len({snapshot.volume for snapshot in found}) > 1:
            raise ManorError(f"several volumes have a backup `{id}`; name one as PROJECT/VOLUME")
        print(f"{found[0].volume}: {id} of {format_time(found[0].time)}")
        doomed += found
    if not options.yes:
        confirm(refusal="this deletes these backups for good; confirm it with --yes")
    inventory = nodes.inventory()
    homes = {key: volume.node for key, volume in inventory.volumes.items() if volume.node in inventory.live_nodes}
    for snapshot in doomed:
        # A volume's own node reports which backups it has.
        node = snapshot.node if isinstance(snapshot, StoredBackup) else homes.get(snapshot.volume) or nodes.nearest()
        with changes.attempt(snapshot.id, f"the backup {short_id(snapshot)} of {snapshot.volume} is deleted"):
            nodes.call(node, RemoveSnapshot(snapshot=snapshot.record()))
    print("deleted")
