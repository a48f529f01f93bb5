"""`manor backup restore`: download snapshots while the services run, then stop them and swap the volumes."""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta

from manor.backup.config import NOT_ENABLED
from manor.backup.model import BackupFailed, Snapshot, choose_snapshot, excluded_volumes, rival_clusters
from manor.backup.protocol import Request, Response
from manor.cli.backup_nodes import THIS_CLUSTER, BackupNodes, is_selected, short_id
from manor.config.errors import ManorError
from manor.config.units import parse_duration
from manor.deployment.scaling import POLL_S, is_stuck
from manor.deployment.services import ClusterView
from manor.http.client import Client
from manor.verwalter.projects.volumes import Inventory


def parse_time(text: str, now: datetime | None = None) -> int:
    """The last millisecond that `--at` includes. A day means its end; times are local unless they have an offset."""
    now = now or datetime.now()
    text = str(now.date() - timedelta(days=1)) if text == "yesterday" else text
    try:
        if text.endswith(" ago"):
            return int((now.timestamp() - parse_duration(text.removesuffix(" ago"))) * 1000)
        length = timedelta(days=1) if re.fullmatch("[0-9-]+", text) else timedelta(seconds=1)
        return int((datetime.fromisoformat(text) + length).timestamp() * 1000) - 1
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError("write `yesterday`, `3h ago`, `2026-12-24` or `2026-12-24 18:00`") from None


def format_time(ms: int) -> str:
    return f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def restore(nodes: BackupNodes, name: str, options: argparse.Namespace) -> None:
    transfer, chosen = nodes.transfer, _choose(nodes, name, options)
    inventory = nodes.inventory()
    hosts = _place(chosen, inventory, options.node)
    pins = transfer.pins()
    for key, host in hosts.items():
        if key in pins and pins[key].host != host:
            together = transfer.act("check_volume_move", key, node=host).split()
            if left := [other for other in together if other in pins and hosts.get(other, pins[other].host) != host]:
                raise ManorError(f"{key} shares a service with {', '.join(left)}; restore the whole project")
    deferred = []
    for key, snapshot in chosen.items():
        is_new = key not in pins or (pins[key].awaits_dump and pins[key].host == hosts[key])
        transfer.say(f"{key}: preparing {short_id(snapshot)} of {format_time(snapshot.time)} on {hosts[key]}")
        try:
            if nodes.stage(snapshot, key, hosts[key], may_defer=is_new).deferred:
                deferred.append(key)
        except BackupFailed as error:
            raise ManorError(f"nothing was changed: {error}") from error
    for key in deferred:
        transfer.act("pin_volume_for_dump", key, node=(host := hosts.pop(key)))
        print(f"{key} is a dump; {host} loads it when you deploy, before its service starts")
    for key in hosts.keys() - pins.keys():
        transfer.act("pin_volume", key, node=hosts[key])
    if hosts:
        _swap(nodes, hosts, inventory)


def _swap(nodes: BackupNodes, hosts: Mapping[str, str], inventory: Inventory) -> None:
    """Replace the volumes with their staged content, and wait for their services."""
    transfer = nodes.transfer
    with transfer.stopped(list(hosts), "`manor backup restore`"):
        for key, host in hosts.items():
            if replaced := transfer.on_node(host, "activate", key):
                transfer.say(f"the previous content is kept; to go back: manor volumes load {key} {host}:{replaced}")
            nodes.call(host, Request(operation="mark-restored", volume=key))
    for key, host in hosts.items():
        transfer.act("unlock_volume", key, node=host)
    users = {user for key in hosts if key in inventory.volumes for user in inventory.volumes[key].users}
    wait_until_ready(transfer.agent, sorted(users))
    for key, host in hosts.items():
        print(f"{key} is restored on {host}")


def _choose(nodes: BackupNodes, name: str, options: argparse.Namespace) -> dict[str, Snapshot]:
    """The snapshot for each volume to restore into."""
    listing = Response() if options.stored else nodes.list_snapshots()
    snapshots = [snapshot for snapshot in listing.snapshots if is_selected(snapshot.volume, name)]
    off_site, pins = {snapshot.volume for snapshot in snapshots}, nodes.transfer.pins()
    if not off_site or any(pin.backups and is_selected(key, name) for key, pin in pins.items() if key not in off_site):
        stored = [one for one in nodes.list_stored(name) if one.volume not in off_site]
        # Of a file's two copies, the first wins: that on the volume's own node.
        snapshots += sorted(stored, key=lambda one: one.volume not in pins or pins[one.volume].host != one.node)
    if options.from_cluster is not None:
        wanted = listing.id if options.from_cluster == THIS_CLUSTER else options.from_cluster
        snapshots = [snapshot for snapshot in snapshots if wanted in (snapshot.cluster, snapshot.cluster[:8])]
    if options.snapshot is not None:
        snapshots = [snapshot for snapshot in snapshots if snapshot.id.startswith(options.snapshot)]
        if len({snapshot.id for snapshot in snapshots}) > 1:
            raise ManorError(f"several snapshots begin with `{options.snapshot}`; see `manor backup list`")
    chosen, say, excluded = {}, nodes.transfer.say, excluded_volumes(nodes.transfer.schedule())
    keys = {snapshot.volume for snapshot in snapshots}
    if snapshots and options.snapshot is None:
        keys |= {key for key in pins if is_selected(key, name) and key not in excluded}
    for key in sorted(keys):
        project, _, volume = key.partition("/")
        if key in excluded and key in off_site and key != name and options.snapshot is None:
            say(f"warning: {key} is no longer backed up, and is left as it is; name it to restore it")
        elif snapshot := _choose_one([one for one in snapshots if one.volume == key], listing.id, options.at, say):
            chosen[f"{options.project_name or project}/{volume}"] = snapshot
        else:
            say(f"warning: {key} has no backup{'' if options.at is None else ' that old'}, and is left as it is")
    if not chosen:
        remedy = "see `manor backup list`" if listing.id or options.stored else NOT_ENABLED
        raise ManorError(f"no backup of `{name}` matches; {remedy}")
    return chosen


def _choose_one(
    snapshots: Sequence[Snapshot], cluster: str, at: int | None, say: Callable[[str], None]
) -> Snapshot | None:
    """Among the snapshots of one volume. Raises ManorError if only the operator can know the right cluster."""
    at = max((snapshot.time for snapshot in snapshots), default=0) if at is None else at
    if (chosen := choose_snapshot(snapshots, cluster, at, int(time.time() * 1000))) is None:
        return None
    if rivals := rival_clusters(snapshots, chosen, cluster):
        names = ", ".join(sorted(name[:8] for name in (*rivals, chosen.cluster)))
        remedy = "see `manor backup list`, and choose one with --from-cluster"
        raise ManorError(f"{chosen.volume} was backed up by the clusters {names}; {remedy}")
    if any(snapshot.cluster == cluster and chosen.time < snapshot.time <= at for snapshot in snapshots):
        remedy = f"`--from-cluster {THIS_CLUSTER}` uses them"
        say(f"warning: {chosen.volume} is new in this cluster, so its newer backups are passed over; {remedy}")
    return chosen


def _place(chosen: Mapping[str, Snapshot], inventory: Inventory, wanted: str | None) -> dict[str, str]:
    """A volume stays on its node if that is alive. The others join those that they shared a node with."""
    live = inventory.live_nodes
    if wanted is not None and wanted not in live:
        raise ManorError(f"`{wanted}` is not a live node; choose one of {', '.join(sorted(live))}")
    pinned = {key: inventory.volumes[key].node or "" for key in chosen if key in inventory.volumes}
    hosts = {key: host for key, host in pinned.items() if host in live}
    if wanted is not None and len(hosts) == len(chosen) and set(hosts.values()) != {wanted}:
        raise ManorError("its node is alive; leave out --node, and use `manor volumes move` afterwards")
    successors = {chosen[key].node: host for key, host in hosts.items()}
    for key, snapshot in chosen.items():
        default = snapshot.node if snapshot.node in live else min(live)
        hosts.setdefault(key, wanted or successors.get(snapshot.node, default))
    return hosts


def wait_until_ready(agent: Client, users: Sequence[str]) -> None:
    """Wait for services, named `PROJECT/SERVICE`, whose volumes were just unlocked. Raises ManorError."""
    started_at = time.monotonic()
    for user in users:
        project, _, name = user.partition("/")
        while True:
            view, waited_s = ClusterView.fetch(agent), time.monotonic() - started_at
            service = view.services(project).get(name) if project in view.projects else None
            if service is None or service.state in ("running", "stopped", "completed", "job"):
                break
            if is_stuck(service, waited_s):
                cause = service.error or service.state
                raise ManorError(f"the data is in place, but {user} is not ready: {cause}; see `manor logs {user}`")
            time.sleep(POLL_S)
