"""`manor backup`: off-site backups of named volumes. The nodes' side is the package `manor.backup`."""

from __future__ import annotations

import sys

import msgspec

from manor.backup.config import NOT_ENABLED
from manor.backup.model import excluded_volumes
from manor.backup.protocol import Request, Response
from manor.cli.backup_enable import disable, enable, enable_arguments
from manor.cli.backup_nodes import THIS_CLUSTER, BackupNodes, is_selected, short_id
from manor.cli.backup_restore import format_time, parse_time, restore
from manor.cli.runner import FAILED, Command, Context, Parser
from manor.cli.volume_transfer import Transfer
from manor.config.errors import ManorError


def _nodes(context: Context) -> BackupNodes:
    return BackupNodes(Transfer(context.cluster, context.agent, lambda text: print(text, file=sys.stderr)))


def _now(context: Context) -> int:
    nodes, status = _nodes(context), 0
    name = context.options.name or context.options.project_name
    keys = [key for key, pin in sorted(nodes.transfer.pins().items()) if is_selected(key, name) and not pin.awaits_dump]
    if not keys:
        raise ManorError("there is no such volume to back up; see `manor volumes`")
    for key in keys:
        try:
            snapshot = nodes.back_up(key)
        except ManorError as error:
            context.warn(f"{key}: {error}")
            status = FAILED
        else:
            print(f"{key}: saved as {snapshot.id[:8]} ({snapshot.method})" if snapshot else f"{key}: excluded")
    return status


def _list(context: Context) -> None:
    nodes, name = _nodes(context), context.options.name or context.options.project_name
    if context.options.stored:
        listing = Response(snapshots=list({(one.volume, one.id): one for one in nodes.list_stored(name)}.values()))
    elif not (listing := nodes.list_snapshots()).id:
        raise ManorError(f"{NOT_ENABLED}, or list those inside the cluster with --stored")
    snapshots, inventory = [one for one in listing.snapshots if is_selected(one.volume, name)], nodes.inventory()
    rows = [
        [
            one.volume,
            format_time(one.time),
            one.method,
            short_id(one),
            THIS_CLUSTER if one.cluster == listing.id else one.cluster[:8],
        ]
        for one in snapshots
    ]
    context.print_listing(msgspec.to_builtins(snapshots), ("VOLUME", "TIME", "METHOD", "SNAPSHOT", "CLUSTER"), rows)
    volumes = [volume for key, volume in inventory.volumes.items() if is_selected(key, name)]
    for node in sorted(inventory.live_nodes & {volume.node for volume in volumes}):
        statuses = nodes.call(node, Request(operation="status")).status.volumes
        for key in (volume.name for volume in volumes if volume.node == node and volume.name in statuses):
            status = statuses[key]
            if status.failure:
                context.warn(f"the last backup of {key} failed: {status.failure.text}")
            if status.retention_failure:
                context.warn(f"old backups of {key} cannot be deleted: {status.retention_failure.text}")
            if status.load_failure:
                context.warn(f"the dump of {key} cannot be loaded: {status.load_failure.text}")


def _drill(context: Context) -> int:
    nodes, status = _nodes(context), 0
    name = context.options.name or context.options.project_name
    pins = {key: pin for key, pin in sorted(nodes.transfer.pins().items()) if is_selected(key, name)}
    if not pins:
        raise ManorError("there is no such volume; see `manor volumes`")
    excluded = excluded_volumes(nodes.transfer.schedule())
    for key, pin in pins.items():
        if key in excluded:
            print(f"{key}: excluded")
            continue
        try:
            drill = nodes.call(pin.host, Request(operation="drill", volume=key)).status.volumes[key].drill
            assert drill is not None
            if drill.failed:
                raise ManorError(drill.text)
            print(f"{key}: {drill.text}", flush=True)
        except ManorError as error:
            context.warn(f"{key}: {error}")
            status = FAILED
    return status


def _restore(context: Context) -> None:
    restore(_nodes(context), context.options.name, context.options)


def _name_argument(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", nargs="?", help="PROJECT or PROJECT/VOLUME (default: all volumes)")


def _stored_argument(parser: Parser) -> None:
    parser.add_argument(
        "--stored", action="store_true", help="use the backups that a volume's `schedule` keeps on nodes"
    )


def _list_arguments(parser: Parser) -> None:
    _name_argument(parser)
    _stored_argument(parser)


def _restore_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="PROJECT or PROJECT/VOLUME, as `manor backup list` shows it")
    which = parser.add_mutually_exclusive_group()
    text = "use the newest backup up to this time: `yesterday`, `3h ago`, `2026-12-24 18:00`"
    which.add_argument("--at", metavar="TIME", type=parse_time, help=text)
    which.add_argument("--snapshot", metavar="ID", help="use this snapshot")
    parser.add_argument("--from-cluster", metavar="ID", help="use only this CLUSTER of `manor backup list`")
    parser.add_argument("--node", help="the node for volumes that have no live one")
    _stored_argument(parser)


main = Command(
    "backup",
    "Back up named volumes to a restic repository, and restore them. Needs root on the nodes.",
    project=True,
    interrupted="it is safe to repeat the command",
    subcommands=[
        Command("enable", "back up every volume to a repository, on a schedule", enable, enable_arguments),
        Command(
            "disable",
            "stop taking backups, and remove the credentials from the nodes",
            disable,
            lambda parser: parser.add_argument("--yes", action="store_true", help="confirm that you have the key"),
        ),
        Command("now", "take a backup at once", _now, _name_argument),
        Command("list", "list the backups", _list, _list_arguments, json="print the list as JSON"),
        Command("drill", "check that the newest backups restore, and their services start", _drill, _name_argument),
        Command("restore", "restore a project or a volume; with -p, into that project", _restore, _restore_arguments),
    ],
)
