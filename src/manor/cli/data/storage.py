"""`manor storage`: Ceph for replicated volumes. `storage_enable.py` sets it up."""

from __future__ import annotations

import math
from typing import Final

import msgspec

from manor.cli.confirmation import confirm
from manor.cli.data import storage_enable
from manor.cli.runner import FAILED, Command, Context, Parser
from manor.config.display import format_size
from manor.config.errors import ManorError
from manor.data.volume_operations.access import VolumeAccess
from manor.deploy.client import changes
from manor.deploy.client.conditions.nodes import reports_arrived
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.tables import print_json, print_table
from manor.deploy.deployment.execute.replicated_volumes import (
    fetch_storage,
    wait_for_attachment_error,
    wait_until_unlisted,
)
from manor.deploy.provision.storage_nodes import open_storage_nodes
from manor.deploy.provision.storage_plan import current_config, obsolete_nodes, without_obsolete
from manor.host.ceph.protocol import Request
from manor.http.client import Client
from manor.model.cluster_actions import AbandonReplicatedVolume
from manor.model.views.storage import ReplicatedVolume, StorageOverview
from manor.model.volumes.replication import PoolHealth

_NOT_ENABLED: Final = "replicated storage is not enabled; see `manor storage enable --help`"


def _fetch(context: Context) -> StorageOverview:
    """Return the state of replicated storage. Raises ManorError without a leader: the schedule may lack a volume."""
    ClusterSnapshot(context.agent).require_leader("the state of the storage is unknown")
    Connection(context.agent).wait(reports_arrived, within_s=math.inf)
    return fetch_storage(context.agent)


def _status(context: Context) -> int:
    storage = _fetch(context)
    is_off = not (storage.enabled or storage.volumes)
    if context.options.json:
        print_json(msgspec.to_builtins(storage))
    elif is_off:
        print(_NOT_ENABLED)
    else:
        _print_status(storage)
    pool = storage.pool
    is_healthy = pool is not None and pool.is_clean and not (pool.error or pool.is_nearly_full or storage.unreachable)
    is_protected = is_healthy and not any(volume.pending or volume.obstacle for volume in storage.volumes)
    return 0 if is_protected else FAILED


def _print_status(storage: StorageOverview) -> None:
    pool = storage.pool
    place = f"Ceph on {', '.join(storage.servers)}" if storage.servers else "Ceph"
    print(f"{place}: {_condition(pool) if storage.enabled else 'not enabled'}")
    if pool is not None and not pool.error:
        print(f"{format_size(pool.unallocated)} of {format_size(pool.capacity)} left for volumes")
        for node, cause in storage.unreachable.items():
            print(f"{node} cannot attach volumes: {cause}")
    if storage.volumes:
        print()
        print_table(("VOLUME", "NODE", "SIZE", "USED", "STATE"), [_row(volume) for volume in storage.volumes])
    if storage.unused_images:
        print()
        rows = [(name, format_size(size)) for name, size in storage.unused_images.items()]
        print_table(("UNUSED IMAGE", "SIZE"), rows)


def _condition(pool: PoolHealth | None) -> str:
    if pool is None:
        return "its state is not known yet"
    if pool.error:
        return f"unavailable: {pool.error}"
    if pool.down:
        return f"degraded: down on {' and '.join(pool.down)}"
    if not pool.is_clean:
        return "degraded: a copy is incomplete"
    return "nearly full" if pool.is_nearly_full else "healthy"


def _row(volume: ReplicatedVolume) -> tuple[str, ...]:
    state = f"cannot fail over: {volume.obstacle}" if volume.obstacle else "replicated"
    used = f"{volume.used_percent}-{volume.used_percent + 5}%" if volume.used_percent < 100 else "100%"
    if volume.pending:
        cause = volume.error or (volume.waits_for and f"it waits for {volume.waits_for}")
        state = f"{volume.pending}: {cause}" if cause else volume.pending
        used = "-"
    return volume.name, volume.node, format_size(volume.size) if volume.size else "-", used, state


def _remove(context: Context) -> None:
    image = context.options.image

    def require_unused() -> None:
        unused = _fetch(context).unused_images
        if image not in unused:
            raise ManorError(f"`{image}` is not an unused image; those are: {', '.join(unused) or 'none'}")

    require_unused()
    if not context.options.yes:
        confirm(f"This will delete {image} for good.", refusal="this deletes data for good; confirm it with --yes")
    with open_storage_nodes(context.cluster, context.display) as nodes:
        enabled = [name for name, node in without_obsolete(nodes.inspect()).items() if node.config is not None]
        require_unused()
        nodes.call(min(enabled or nodes.remotes), Request(operation="remove-image", image=image))
    changes.made(image, f"{image} is deleted")
    wait_until_unlisted(context.agent, lambda name: name == image)
    print(f"{image} is deleted")


def _require_damage(agent: Client, key: str) -> ReplicatedVolume:
    """Return the volume if its node has observed damage."""
    volume = wait_for_attachment_error(agent, key)
    if not volume.is_damaged:
        raise ManorError(
            f"{volume.node} cannot attach {key} ({volume.error}), but has found no damage, so nothing was changed; "
            "if an unreachable node still holds it, reconnect that node or power it off"
        )
    return volume


def _abandon(context: Context) -> None:
    key = context.options.volume
    _fetch(context)
    volume = _require_damage(context.agent, key)
    if not context.options.yes:
        effect = f"{volume.node} cannot attach {key}: {volume.error}\nThis will give up the writes since its backup."
        confirm(effect, refusal=f"this gives up the data of {key}; confirm it with --yes", to_type=key)
        # Another node may have begun to attach the volume while the user was answering.
        _require_damage(context.agent, key)
    with changes.attempt(key, f"the replicated data of {key} is given up"):
        VolumeAccess(context.cluster, context.agent, context.note).apply(AbandonReplicatedVolume(volume=key))
    print(f"{key} counts as lost; restore it with `manor backup restore {key} --lost`")
    print(f"what is left of it stays in the pool until you run `manor storage remove {volume.image}`")


def _volumes_to_abandon(context: Context) -> list[str]:
    storage = _fetch(context)
    names = [volume.name for volume in storage.volumes if volume.image]
    is_usable = storage.enabled and not (storage.pool and storage.pool.error)
    if names and (is_usable or not context.options.abandon_volumes):
        remedy = "deploy with `replicated: false` first, or delete with `manor volumes remove`"
        if not is_usable:
            remedy = "repair Ceph, or if it is lost for good, give them up with --abandon-volumes"
        elif context.options.abandon_volumes:
            remedy = f"Ceph still works, so they are not abandoned; {remedy}"
        raise ManorError(f"these volumes are still replicated: {', '.join(names)}; {remedy}")
    return names


def _disable(context: Context) -> None:
    with open_storage_nodes(context.cluster, context.display) as nodes:
        facts = nodes.inspect()
        config = current_config(facts)
        abandoned = _volumes_to_abandon(context)
        if config is None and not abandoned:
            print("replicated storage is not enabled")
            return
        if silent := sorted(nodes.addresses.keys() - nodes.remotes.keys()):
            raise ManorError(
                f"{silent[0]} is unreachable; start it, or give it up with `manor node forget {silent[0]}`"
            )
        servers = {} if config is None else config.servers
        doomed = [*abandoned, *(_fetch(context).unused_images if servers else ())]
        effect = "remove Ceph's daemons and their data" if servers else "disconnect the nodes from Ceph"
        effect += f", and give up {', '.join(doomed)} for good" if doomed else ""
        if obsolete := obsolete_nodes(facts):
            effect += f", and delete what {', '.join(obsolete)} has of an earlier Ceph cluster"
        if not context.options.yes:
            refusal = f"this would {effect}; confirm it with --yes"
            confirm(f"This will {effect}.", refusal=refusal, to_type="disable" if doomed else None)
        access = VolumeAccess(context.cluster, context.agent, context.note)
        # The check is repeated, because a deployment may have happened in the meantime.
        _volumes_to_abandon(context)
        changes.made("storage", "replicated storage is partly disabled; repeat the command to complete that")
        nodes.stop_agents(is_ceph_lost=bool(abandoned))
        for key in abandoned:
            access.apply(AbandonReplicatedVolume(volume=key))
        nodes.on_each(nodes.remotes, "disable", "removing its storage")
    for node, server in servers.items():
        if device := server.disk.device:
            context.display.say(f"{node}: {device} is not erased; `blkdiscard --zeroout --force` does that")
    if abandoned:
        context.display.say("reset the nodes that used these volumes now, or their backups and restores may hang")
        context.display.say(f"then restore {', '.join(abandoned)} with `manor backup restore PROJECT --lost`")
    context.display.say("replicated storage is disabled; Ceph's packages stay installed")


def _remove_arguments(parser: Parser) -> None:
    parser.add_argument("image", metavar="IMAGE", help="as `manor storage status` lists it")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _abandon_arguments(parser: Parser) -> None:
    parser.add_argument("volume", metavar="PROJECT/VOLUME", help="as `manor storage status` lists it")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _disable_arguments(parser: Parser) -> None:
    text = "give up the replicated volumes, because Ceph is lost; their services wait for a restore"
    parser.add_argument("--abandon-volumes", action="store_true", help=text)
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


_JSON_HELP: Final = "print the status as JSON"
main = Command(
    "storage",
    "Set up and inspect the storage of replicated volumes (experimental).",
    _status,
    json=_JSON_HELP,
    interrupted="it is safe to repeat the command",
    subcommands=[
        Command(
            "enable",
            "run Ceph on three nodes; repeat it after adding or replacing a node",
            storage_enable.enable,
            storage_enable.enable_arguments,
        ),
        Command("connect", "use an existing Ceph cluster", storage_enable.connect, storage_enable.connect_arguments),
        Command(
            "status", "show the pool and the volumes; exits with 1 unless all could fail over", _status, json=_JSON_HELP
        ),
        Command("remove", "delete an unused image, such as the old copy of a volume", _remove, _remove_arguments),
        Command("abandon", "give up a volume whose image is damaged, to restore it", _abandon, _abandon_arguments),
        Command("disable", "stop using Ceph, once no volume is replicated", _disable, _disable_arguments),
    ],
)
