"""`manor volumes`: list, save, load, move and remove named volumes. `volume_transfer.py` moves the data."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shlex
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Final

import msgspec

from manor.cli.confirmation import confirm
from manor.cli.listing import print_rows
from manor.cli.runner import INTERRUPTED as INTERRUPTED
from manor.cli.runner import Command, Context, Parser
from manor.cli.volume_transfer import Transfer
from manor.config.errors import ManorError
from manor.deployment.services import ClusterView
from manor.kernel.threads import preload_msgspec_types
from manor.verwalter.ctl.tables import ago
from manor.verwalter.models import NodeInfo
from manor.verwalter.projects.volumes import VolumeInfo as VolumeInfo
from manor.verwalter.projects.volumes import take_inventory
from manor.volume_operations.access import POLL_S
from manor.volume_operations.node_streams import LocalWriteFailed, Watch, run_on
from manor.volume_operations.remove import VolumeRemoval
from manor.volume_operations.sources import stage
from manor.volume_operations.submission import describe, has_succeeded
from manor.volume_operations.verify import wait_until_ready
from manor.volumes.attached import default_local_path
from manor.volumes.operation import Operation, Phase, read_operations
from manor.volumes.space import format_size

BACKUPS_DIR: Final = "/var/lib/verwalter/backups"
UNLISTED_WITHIN_S: Final = 30.0


class Volumes:
    """The subcommands. They raise ManorError."""

    def __init__(self, transfer: Transfer) -> None:
        self._transfer, self._schedule = transfer, transfer.schedule()
        nodes = msgspec.convert(transfer.agent.get("/v1/nodes"), dict[str, NodeInfo])
        inventory = take_inventory(self._schedule, nodes)
        self._all, self._alive, self._unwritten = inventory.volumes, inventory.live_nodes, inventory.unwritten

    def names(self) -> list[str]:
        return sorted(self._all)

    def _find(self, name: str) -> VolumeInfo:
        found = [one for key, one in self._all.items() if name in (key, key.partition("/")[2])]
        if len(found) != 1:
            known = ", ".join(sorted([*self._all, *self._unwritten])) or "none"
            remedy = "" if found else "; a new volume exists only after `manor deploy`"
            raise ManorError(f"{'ambiguous' if found else 'unknown'} volume `{name}`; there are: {known}{remedy}")
        return found[0]

    def _live_node(self, volume: VolumeInfo) -> str:
        if volume.node is None:
            raise ManorError(f"{volume.name} is not pinned to one node; it exists on {', '.join(volume.copies)}")
        if volume.node not in self._alive and volume.replicated:
            raise ManorError(f"{volume.name} has yet to leave {volume.node}, which is dead; see `manor storage status`")
        if volume.node not in self._alive:
            raise ManorError(
                f"{volume.name} is on {volume.node}, which is dead; use `manor backup restore --lost`, or `load --node`"
            )
        return volume.node

    def _working_users(self, volume: VolumeInfo) -> list[str]:
        view = ClusterView.fetch(self._transfer.agent)
        return [user for user in volume.users if not _is_failing(view, user)]

    def _await_users(self, users: list[str]) -> None:
        """Only warns: a service may be waiting for another volume that is yet to be loaded."""
        try:
            wait_until_ready(self._transfer.agent, users, self._transfer.say)
        except ManorError as error:
            self._transfer.say(f"warning: {error}")

    def show(self, options: argparse.Namespace) -> None:
        def measure(volume: VolumeInfo) -> VolumeInfo:
            with contextlib.suppress(ManorError, IndexError):  # its node is down, or the login is not root's
                volume.size = int(self._transfer.on_node(self._live_node(volume), "size", volume.name).split()[0])
            return volume

        with ThreadPoolExecutor(4) as pool:
            volumes = list(pool.map(measure, (self._all[key] for key in sorted(self._all))))
        if options.json:
            print(json.dumps(msgspec.to_builtins(volumes)))
        else:
            print_rows(("VOLUME", "NODE", "SIZE", "USED BY", "LAST BACKUP"), [self._row(one) for one in volumes])
        for operation in self._last_operations().values():
            if not has_succeeded(operation):
                self._transfer.say(describe(operation))

    def _last_operations(self) -> dict[str, Operation]:
        """Those that are the latest of some volume, by id, newest first."""
        operations = read_operations(self._schedule)
        ids = sorted(operations, key=lambda id: (not operations[id].has_ended, operations[id].phase_ts))
        latest = {key: id for id in ids for key in operations[id].volumes}
        return {id: operations[id] for id in reversed(ids) if id in latest.values()}

    def _operation_of(self, name: str) -> tuple[str, Operation]:
        key = name if "/" in name else self._find(name).name  # a restore may be creating it
        for id, operation in self._last_operations().items():
            if key in operation.volumes:
                return id, operation
        raise ManorError(f"{key} has had no move, restore or load in the last day")

    def wait(self, options: argparse.Namespace) -> None:
        id, _ = self._operation_of(options.name)
        operation = self._transfer.operations.follow(id)
        users = {user for key in operation.volumes if key in self._all for user in self._all[key].users}
        wait_until_ready(self._transfer.agent, sorted(users), self._transfer.say)
        print(describe(operation))

    def cancel(self, options: argparse.Namespace) -> None:
        id, operation = self._operation_of(options.name)
        if not operation.has_ended:
            operation = self._transfer.operations.cancel(id)
        if operation.phase != Phase.FAILED:
            raise ManorError(f"it is too late to cancel; {describe(operation)}")
        print(describe(operation))

    def _row(self, volume: VolumeInfo) -> list[str]:
        nodes = []
        if volume.node is not None:
            loss = "missing" if volume.node in self._alive else "dead"
            note = loss if volume.lost else "replicated" if volume.replicated else ""
            nodes.append(f"{volume.node} ({note})" if note else volume.node)
        nodes += [host if volume.node is None else f"{host} (stale)" for host in volume.copies]
        users = ", ".join(volume.users) or "-"
        return [volume.name, ", ".join(nodes), format_size(volume.size), users, _last_backups(volume)]

    def save(self, options: argparse.Namespace) -> None:
        volume, transfer = self._find(options.name), self._transfer
        node, words, name = (
            self._last_backup(volume) if options.last_backup else self._source(volume, archive=options.archive)
        )
        path = options.file or Path(f"{volume.name}/{name}".replace("/", "-"))
        stopped = [] if words else self._working_users(volume)
        with _new_file(path) as output:
            if options.last_backup:
                self._download(node, words, output, "the stored backup")
            elif words:
                self._download(node, words, output, "its backup command", transfer.watch(volume.name, node))
            else:
                transfer.save(volume.name, node, output)
        if not options.last_backup:
            place = f"{socket.gethostname()}:{path.name}"
            with contextlib.suppress(ManorError):  # an older leader keeps no such record
                transfer.act("note_volume_save", volume.name, place=place, size=str(path.stat().st_size))
        self._await_users(stopped)
        print(path)

    def _download(
        self, node: str, words: list[str], output: IO[bytes], origin: str, watch: Watch | None = None
    ) -> None:
        try:
            run_on(node, self._transfer.remote(node).command(shlex.join(words)), stdout=output, watch=watch)
        except LocalWriteFailed:
            raise
        except ManorError as error:
            raise ManorError(f"nothing was saved, because reading from {origin} failed: {error}") from error
        if not os.fstat(output.fileno()).st_size:
            raise ManorError(f"nothing was saved, because {origin} gave no data")

    def _last_backup(self, volume: VolumeInfo) -> tuple[str, list[str], str]:
        for backup in volume.backups:
            for host in (host for host in backup.hosts if host in self._alive):
                return host, ["cat", f"{BACKUPS_DIR}/{volume.name}/{backup.file}"], backup.file
        raise ManorError(f"no live node has a backup of {volume.name}")

    def _source(self, volume: VolumeInfo, *, archive: bool) -> tuple[str, list[str], str]:
        """The node, the backup command if there is one to run, and a file name."""
        (sandbox, _, name), now = volume.name.partition("/"), time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        for role in () if archive else self._schedule["roles"].values():
            if role.get("sandbox") == sandbox and (job := role.get("backup_commands", {}).get(name)):
                return job["node"], ["lithos_cmd", f"--in={sandbox}/{job['instance']}", *job["command"]], f"{now}.dump"
        return self._live_node(volume), [], f"{now}.tar.gz"

    def _pin_if_unwritten(self, name: str, node: str | None) -> None:
        """A project directory becomes a volume only when something is written there. Loading it counts."""
        for key, hosts in self._unwritten.items():
            if name in (key, key.partition("/")[2]) and (node := node or min(hosts & self._alive or self._alive)):
                pin = self._transfer.pin_shipped(key, node)
                self._all[key] = VolumeInfo(key, pin.host)

    def load(self, options: argparse.Namespace) -> None:
        self._pin_if_unwritten(options.name, options.node)
        volume, transfer = self._find(options.name), self._transfer
        transfer.operations.require_idle([volume.name])
        node = options.node or self._live_node(volume)
        if node != volume.node and volume.replicated:
            raise ManorError(f"{volume.name} is replicated; leave out --node")
        if node != volume.node:
            if volume.node and not volume.lost and transfer.on_node(volume.node, "state", volume.name) == "present":
                raise ManorError(f"{volume.name} is on {volume.node}, which is alive; leave out --node, or use `move`")
            transfer.act("check_volume_move", volume.name, node=node)
        stage(transfer, volume.name, node, options.file, is_replicated=volume.replicated)
        surprise = ""
        with contextlib.suppress(ManorError):  # an older node
            surprise = transfer.on_node(node, "staged-surprise", volume.name)
        if surprise:
            transfer.say(f"warning: {options.file} may be the wrong source: {surprise}")
            if not getattr(options, "yes", True):
                confirm(refusal=None)
        transfer.activate(volume.name, node)
        self._await_users(volume.users)
        print(f"{volume.name} is loaded on {node}")

    def move(self, options: argparse.Namespace) -> None:
        volume = self._find(options.name)
        self._live_node(volume)
        working = self._working_users(volume)
        self._transfer.move(volume.name, options.node)
        wait_until_ready(self._transfer.agent, working, self._transfer.say)
        print(f"{volume.name} is on {options.node}")

    def promote(self, options: argparse.Namespace) -> None:
        volume = self._find(options.name)
        if options.node not in volume.copies:
            raise ManorError(f"{options.node} has no stale copy of {volume.name}")
        if volume.replicated:
            load = f"manor volumes load {volume.name} {options.node}:{default_local_path(volume.name)}"
            raise ManorError(f"{volume.name} is replicated; `{load}` replaces its content with that copy")
        risk = f"the copy on {options.node} lacks all writes since {volume.name} left that node"
        if volume.backups:
            risk += f", and its backups will replace the one from {ago(volume.backups[0].ts)}"
        print(f"warning: {risk}", file=sys.stderr)
        if not options.yes:
            confirm(refusal="nothing was changed; accept this with --yes")
        print(self._transfer.act("promote_volume", volume.name, node=options.node))
        self._await_users(volume.users)

    def remove(self, options: argparse.Namespace) -> None:
        volume = self._find(options.name)
        if options.node not in (None, *_holders(volume)):
            raise ManorError(f"{options.node} does not have {volume.name}")
        if volume.replicated and options.node not in (None, *volume.copies):
            raise ManorError(f"{volume.name} is replicated, and {options.node} has no stale copy of it")
        if volume.replicated:
            self._live_node(volume)
        hosts = [options.node] if options.node else _holders(volume)
        is_stale = _is_stale(volume, options.node)
        if volume.users and options.node in (None, volume.node) and not is_stale:
            raise ManorError(
                f"{volume.name} is used by {', '.join(volume.users)}; deploy without it, or `manor remove` the project"
            )
        self._transfer.operations.require_idle([volume.name])
        doomed = f"the stale copy of {volume.name}" if is_stale else volume.name
        if not options.yes:
            effect = f"This will delete {doomed} on {', '.join(hosts)} for good."
            confirm(effect, refusal="this deletes data for good; confirm it with --yes", to_type=volume.name)
            if is_stale and not _is_stale(Volumes(self._transfer)._find(volume.name), options.node):
                raise ManorError(f"nothing was changed, because the copy on {options.node} is no longer stale")
        removal = self.check_removal(volume.name, options.node)
        if volume.node is not None and not is_stale:
            self._transfer.act("forget_volume", volume.name)
        for host in hosts:
            if host in self._alive:
                removal.delete(host)
            deleted = doomed if volume.replicated else volume.name
            print(f"{deleted} is deleted on {host}" if host in self._alive else f"{host} is dead and keeps its copy")
        self._wait_until_unlisted(volume.name, self._alive.intersection(hosts), is_stale=is_stale)

    def check_removal(self, name: str, node: str | None = None) -> VolumeRemoval:
        """Raise ManorError unless this user may delete the volume, or its copy on one node."""
        volume = self._find(name)
        hosts = {node} if node else set(_holders(volume))
        is_stale = _is_stale(volume, node)
        removal = VolumeRemoval(self._transfer, volume.name, stays_pinned=is_stale)
        if node and not is_stale:
            removal.require_no_image()
        removal.check(sorted(hosts & self._alive), forgets=volume.node is not None and not is_stale)
        return removal

    def _wait_until_unlisted(self, name: str, hosts: set[str], *, is_stale: bool) -> None:
        """A node reports its volumes every few seconds."""
        deadline = time.monotonic() + UNLISTED_WITHIN_S
        while (volume := Volumes(self._transfer)._all.get(name)) and time.monotonic() < deadline:
            if hosts.isdisjoint(volume.copies if is_stale else _holders(volume)):
                return
            time.sleep(POLL_S)


def _holders(volume: VolumeInfo) -> list[str]:
    return list(dict.fromkeys(filter(None, [*volume.copies, volume.node])))


def _is_stale(volume: VolumeInfo, node: str | None) -> bool:
    """Whether the volume outlives the copy on a node's disk. A replicated one may have that on its own node."""
    return volume.node is not None and node in volume.copies


def _is_failing(view: ClusterView, user: str) -> bool:
    project, _, name = user.partition("/")
    service = view.services(project).get(name) if project in view.projects else None
    return service is not None and any(not instance.is_up for instance in service.instances)


def _last_backups(volume: VolumeInfo) -> str:
    texts = [f"{ago(backup.ts)}, on {' and '.join(backup.hosts)}" for backup in volume.backups[:1]]
    if volume.off_site is not None:
        drill = {None: "", True: ", drill passed", False: ", drill failed"}[volume.off_site.drill_passed]
        texts.append(f"{ago(volume.off_site.ts)}, off-site{drill}")
    if volume.saved is not None:
        texts.append(f"{ago(volume.saved.ts)}, saved to {volume.saved.place}")
    return "; ".join(texts) or "never"


@contextlib.contextmanager
def _new_file(path: Path) -> Iterator[IO[bytes]]:
    """A private file that gets its name only when it is complete."""
    if path.exists():
        raise ManorError(f"{path} exists already; name another file")
    try:
        descriptor, partial = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    except OSError as error:
        raise ManorError(f"cannot write to the directory {path.parent}: {error.strerror}; name another file") from error
    try:
        with open(descriptor, "wb") as file:
            yield file
            os.fsync(file.fileno())
        os.rename(partial, path)
    finally:
        Path(partial).unlink(missing_ok=True)


def _with_volumes(method: Callable[[Volumes, argparse.Namespace], None]) -> Callable[[Context], None]:
    def run(context: Context) -> None:
        transfer = Transfer(context.cluster, context.agent, lambda text: print(text, file=sys.stderr))
        preload_msgspec_types()
        options = context.options
        if "name" in options and (options.project_name or ("/" not in options.name and context.project.compose_name)):
            options.name = "/".join(context.project.service(options.name))
        method(Volumes(transfer), options)

    return run


def _name_argument(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="PROJECT/VOLUME, or VOLUME of this project")


def _save_arguments(parser: Parser) -> None:
    _name_argument(parser)
    text = "a new file (default: PROJECT-VOLUME-TIME.EXT)"
    parser.add_argument("file", metavar="FILE", nargs="?", type=Path, help=text)
    how = parser.add_mutually_exclusive_group()
    how.add_argument("--archive", action="store_true", help="write a tar.gz even if there is a backup command")
    how.add_argument("--last-backup", action="store_true", help="download the newest scheduled backup instead")


def _load_arguments(parser: Parser) -> None:
    _name_argument(parser)
    text = "a directory, NODE:/DIRECTORY, or a tar or tar.gz of the volume's top directory"
    parser.add_argument("file", metavar="SOURCE", type=Path, help=text)
    parser.add_argument("--node", help="restore it on this node, because its own is dead")
    parser.add_argument("--yes", action="store_true", help="do not ask if the source looks unlike the volume")


def _move_arguments(parser: Parser) -> None:
    _name_argument(parser)
    parser.add_argument("node", metavar="NODE", help="the node to move the volume to")


def _promote_arguments(parser: Parser) -> None:
    _name_argument(parser)
    parser.add_argument("node", metavar="NODE", help="the node that has the stale copy")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _remove_arguments(parser: Parser) -> None:
    _name_argument(parser)
    parser.add_argument("--node", help="delete only the copy on this node")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


main = Command(
    "volumes",
    "List named volumes, or manage one.",
    _with_volumes(Volumes.show),
    project=True,
    json="print the list as JSON",
    interrupted="a move or load that has begun goes on; see `manor volumes wait` and `manor volumes cancel`",
    subcommands=[
        Command(
            "save",
            "write a consistent copy: by its backup command, or else while its users stop",
            _with_volumes(Volumes.save),
            _save_arguments,
        ),
        Command(
            "load",
            "replace its content with a directory or an archive; the old content is kept on the node",
            _with_volumes(Volumes.load),
            _load_arguments,
        ),
        Command("move", "copy it live, stop its users, copy the rest", _with_volumes(Volumes.move), _move_arguments),
        Command(
            "promote",
            "use a stale copy, because the live one is lost",
            _with_volumes(Volumes.promote),
            _promote_arguments,
        ),
        Command(
            "wait", "follow its move, restore or load, and show the result", _with_volumes(Volumes.wait), _name_argument
        ),
        Command("cancel", "give up its running move, restore or load", _with_volumes(Volumes.cancel), _name_argument),
        Command("remove", "delete an unused volume, or a stale copy", _with_volumes(Volumes.remove), _remove_arguments),
    ],
)
