"""Replace data from the operator's computer, while a node is too old for operations or no majority can store one.

The scheduler stops a volume's services while this process holds a lease. A lease expires, so content that must not be
used any more is hidden before any new content appears: its services then wait, even if this process is killed.
"""

from __future__ import annotations

import contextlib
import shlex
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Mapping

from manor.backup.choice.facts import ClusterFacts, RestorePlan, RestoreStep
from manor.backup.model import BackupFailed
from manor.backup.protocol import MarkRestored, Response
from manor.client import changes
from manor.config.errors import ManorError
from manor.model.cluster_actions import PinVolume, PinVolumeForDump, RenewVolumeLock
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.backup_nodes import BackupNodes
from manor.volume_operations.node_streams import last_lines, run_on
from manor.volume_operations.submission import describe_undo
from manor.volumes.coordinator import LEASE_MS
from manor.volumes.request import FileOperation


def move(access: VolumeAccess, sources: Mapping[str, str], target: str) -> None:
    for key, source in sources.items():
        access.say(f"copying {key} from {source} to {target} while it is in use")
        copy(access, key, source, target, final=False)
    in_place = {key: _can_update_in_place(access, key, target) for key in sources}
    with access.stopped(list(sources), f"a move to {target}"):
        for key, source in sources.items():
            copy(access, key, source, target, final=True, in_place=in_place[key])
    # After an error from here on the lock must expire by itself: by then the nodes have reported who has the data.
    for key, source in sources.items():
        changes.made(key, f"{key} may be on {source} or on {target}; repeat the command to complete its move")
        access.on_node(source, "retire", key)
        access.apply(RenewVolumeLock(volume=key))
        access.on_node(target, "activate", key)
        access.release_lock(key, node=target)
        changes.made(key, f"{key} is on {target}")
    for key, source in sources.items():
        access.on_node(source, "discard-retired", key)


def _can_update_in_place(access: VolumeAccess, key: str, target: str) -> bool:
    try:
        return access.on_node(target, "staged-links", key) == "none"
    except ManorError:
        return False


def copy(access: VolumeAccess, key: str, source: str, target: str, *, final: bool, in_place: bool = False) -> None:
    """Connect rsync on the source to rsync on the target through this machine: nodes have no SSH keys."""
    pipe = subprocess.PIPE
    with tempfile.TemporaryFile() as errors:
        with subprocess.Popen(
            access.command(target, "receive", key), stdin=pipe, stdout=pipe, stderr=errors
        ) as receiver:
            assert receiver.stdin is not None and receiver.stdout is not None
            send = access.command(source, "send-in-place" if in_place else "send-final" if final else "send", key)
            with subprocess.Popen(send, stdin=receiver.stdout, stdout=receiver.stdin, stderr=errors) as sender:
                receiver.stdin.close()  # each must see the end of the other
                receiver.stdout.close()
        if sender.returncode or (final and receiver.returncode):
            errors.seek(0)
            raise ManorError(f"cannot copy {key} from {source} to {target}: {last_lines(errors.read())}")


def restore(nodes: BackupNodes, plan: RestorePlan, facts: ClusterFacts) -> list[str]:
    """Carry out a plan, and return the volumes whose dump waits for a deployment."""
    access = nodes.transfer
    try:
        deferred = [step.volume for step in plan.steps if _stage(nodes, step).deferred]
    except BackupFailed as error:
        raise ManorError(f"{changes.unchanged()}: {error}") from error
    for step in plan.steps:
        if step.volume in deferred:
            access.apply(PinVolumeForDump(volume=step.volume, node=step.node))
            changes.made(step.volume, f"{step.volume} is restored as a dump on {step.node}")
        elif step.volume not in facts.pins:
            access.apply(PinVolume(volume=step.volume, node=step.node))
    hosts = {step.volume: step.node for step in plan.steps if step.volume not in deferred}
    if hosts:
        swap_in(
            access,
            hosts,
            "a restore",
            lambda key: nodes.call(hosts[key], MarkRestored(volume=key)),
        )
    return deferred


def _stage(nodes: BackupNodes, step: RestoreStep) -> Response:
    if step.snapshot is not None:
        return nodes.stage(step.snapshot, step.volume, step.node, may_defer=step.replaces == "new")
    with tempfile.TemporaryFile() as empty_archive:
        empty_archive.truncate(tarfile.RECORDSIZE)
        nodes.transfer.on_node(step.node, "extract", step.volume, stdin=empty_archive)
    return Response()


def swap_in(
    access: VolumeAccess, hosts: Mapping[str, str], reason: str, on_swapped: Callable[[str], object] = lambda _: None
) -> None:
    """Make the staged content live on each volume's node. No service starts on a mix of old and new content."""
    is_atomic = len(hosts) == 1
    hidden = {key for key, host in hosts.items() if access.on_node(host, "state", key) == "moved"}
    waiting = dict(hosts)
    has_begun = False
    with access.stopped(list(hosts), reason, may_unlock=lambda: is_atomic or not has_begun, replaces_data=True):
        if not is_atomic:
            hidden |= _hide_all(access, hosts)
            for key in hosts:
                changes.made(key, f"the old content of {key} is hidden; repeat the command with --lost")
        has_begun = True
        try:
            for key, host in hosts.items():
                changes.made(key, f"the content of {key} on {host} may be replaced; see `manor volumes`")
                _swap(access, key, host, is_hidden=key in hidden)
                changes.made(key, f"the content of {key} on {host} is replaced")
                del waiting[key]
                on_swapped(key)
        except ManorError as error:
            if is_atomic or not waiting:
                raise
            raise ManorError(
                f"{reason} is incomplete ({error}), so the services of {', '.join(waiting)} stay stopped; "
                f"when the lock expires in {LEASE_MS // 1000} s, repeat the command with --lost, "
                "or go on with a volume's old content by moving it to its own node with `manor volumes move`"
            ) from error
    for key, host in hosts.items():
        access.release_lock(key, node=host, filled="yes")


def _hide_all(access: VolumeAccess, hosts: Mapping[str, str]) -> set[str]:
    """Hide the present content of all volumes or of none, and return those that had some."""
    present = [key for key, host in hosts.items() if access.on_node(host, "state", key) == "present"]
    try:
        for key in present:
            access.on_node(hosts[key], "retire", key)
    except (ManorError, KeyboardInterrupt):
        for key in present:
            with contextlib.suppress(ManorError):  # its services wait, and `manor status` says why
                if access.on_node(hosts[key], "state", key) == "moved":
                    access.on_node(hosts[key], "reinstate", key)
        raise
    return set(present)


def _swap(access: VolumeAccess, key: str, host: str, *, is_hidden: bool) -> None:
    def command(operation: FileOperation) -> str:
        return shlex.join(access.node_command(operation, key))

    if is_hidden:  # as one script, which the node finishes even if the connection is lost
        script = f"{command('reinstate')} || exit; {command('activate')} && exit; {command('retire')}; exit 1"
        replaced = run_on(host, access.remote(host).command(shlex.join(["sh", "-c", script])))
    else:
        replaced = access.on_node(host, "activate", key)
    if replaced:
        access.say(describe_undo(key, host, replaced))
