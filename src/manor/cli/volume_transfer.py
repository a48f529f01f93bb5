"""Save, load and move named volumes over SSH, so that killing the command at any step loses no data.

Loads and moves are submitted through `volume_operations.py`. While some node is too old for that, the command carries
them out, as it does a save: the scheduler stops a volume's users while this process holds a lease on it, and
`verwalter/volume_files.py` does the work on the nodes. In such a move the source is hidden before the target appears,
and deleted last. The scheduler follows the new copy, whether or not the final action reaches it.
"""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
from collections.abc import Mapping
from typing import IO

from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.deployment.node_features import nodes_without
from manor.deployment.replicated_volumes import wait_for_volumes
from manor.features import Feature
from manor.transfer.order import Content
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.node_streams import last_lines, read_output, write_locally
from manor.volumes.operation import Operation, Step
from manor.volumes.pin import VolumePin
from manor.volumes.space import Space, require_space


class Transfer(VolumeAccess):
    def copy(self, key: str, source: str, target: str, *, final: bool, in_place: bool = False) -> None:
        """Connect rsync on the source to rsync on the target through this machine: nodes have no SSH keys."""
        pipe = subprocess.PIPE
        with tempfile.TemporaryFile() as errors:
            with subprocess.Popen(
                self.command(target, "receive", key), stdin=pipe, stdout=pipe, stderr=errors
            ) as receiver:
                assert receiver.stdin is not None and receiver.stdout is not None
                send = self.command(source, "send-in-place" if in_place else "send-final" if final else "send", key)
                with subprocess.Popen(send, stdin=receiver.stdout, stdout=receiver.stdin, stderr=errors) as sender:
                    receiver.stdin.close()  # each must see the end of the other
                    receiver.stdout.close()
            if sender.returncode or (final and receiver.returncode):
                errors.seek(0)
                raise ManorError(f"cannot copy {key} from {source} to {target}: {last_lines(errors.read())}")

    def save(self, key: str, node: str, output: IO[bytes]) -> None:
        """If the node can store the archive, the volume's users start again before the download."""
        is_spooled = self._can_spool(key, node)
        if not is_spooled:
            self.say(f"{node} cannot store the archive, so the users of {key} stay stopped during the download")
        command = self.command(node, "archive-spooled" if is_spooled else "archive", key)
        with contextlib.closing(read_output(node, command, watch=self.watch(key, node))) as chunks:
            with self.stopped([key], "`manor volumes save`"):
                write_locally([next(chunks, b"")] if is_spooled else chunks, output)
            self.act("unlock_volume", key)
            write_locally(chunks, output)

    def _can_spool(self, key: str, node: str) -> bool:
        if node in retrying(lambda: nodes_without(self.agent, Feature.SPOOL)):
            return False
        return self.on_node(node, "can-spool", key) == "yes"

    def load(self, key: str, node: str, archive: IO[bytes], *, gzip: bool) -> None:
        self.say(f"uploading to {node}")
        self.on_node(node, "extract-gzip" if gzip else "extract", key, stdin=archive)
        self.activate(key, node)

    def activate(self, key: str, node: str) -> None:
        """Replace a volume's content with what this transfer has uploaded."""
        if self.operations.are_available():
            if (pin := self.pins().get(key)) is None:
                raise ManorError(f"{key} was deleted during the upload, so nothing was loaded")
            step = Step(volume=key, target=node, generation=pin.generation, lost=pin.host != node)
            self.operations.run(Operation(reason="a load", steps=[step]), {key: Content(upload=self.id)})
            return
        with self.stopped([key], "`manor volumes load`"):
            replaced = self.on_node(node, "activate", key)
        self.act("unlock_volume", key, node=node, filled="yes")
        if replaced:
            self.say(f"the previous content is kept in {node}:{replaced}")

    def move(self, key: str, target: str) -> None:
        """Also moves the volumes that share a daemon with it, and completes a move that was interrupted."""
        request = f"move {key} {target}"
        if self.operations.resume(request) is not None:
            return
        together, pins = self.check_move(key, target), self.pins()
        replicated = [one for one in together if one in pins and pins[one].is_movable]
        local = [one for one in together if one in pins and one not in replicated]
        if sources := {one: pins[one].host for one in local if self._must_copy(one, pins[one], target)}:
            self._copy_volumes(sources, pins, target, request)  # the scheduler lets the replicated ones follow
        elif replicated:
            self.act("move_replicated_volume", key, node=target)
        if replicated:
            wait_for_volumes(self.agent, replicated, self.say, target=target)

    def _copy_volumes(
        self, sources: Mapping[str, str], pins: Mapping[str, VolumePin], target: str, request: str
    ) -> None:
        if not self.operations.are_available():
            self._move_through_here(sources, target)
            return
        available = int(self.on_node(target, "available", min(sources)))
        sizes = [int(self.on_node(source, "size", volume)) for volume, source in sources.items()]
        require_space(target, [Space(needed=size, available=available) for size in sizes])
        steps = [
            Step(volume=volume, source=source, target=target, generation=pins[volume].generation)
            for volume, source in sources.items()
        ]
        self.operations.run(Operation(reason=f"a move to {target}", steps=steps, request=request), {})

    def _move_through_here(self, sources: Mapping[str, str], target: str) -> None:
        for one, source in sources.items():
            self.say(f"copying {one} from {source} to {target} while it is in use")
            self.copy(one, source, target, final=False)
        in_place = {one: self._can_update_in_place(one, target) for one in sources}
        with self.stopped(list(sources), f"a move to {target}"):
            for one, source in sources.items():
                self.copy(one, source, target, final=True, in_place=in_place[one])
        # After an error from here on the lock must expire by itself: by then the nodes have reported who has the data.
        for one, source in sources.items():
            self.on_node(source, "retire", one)
            self.act("renew_volume_lock", one)
            self.on_node(target, "activate", one)
            self.act("unlock_volume", one, node=target)
        for one, source in sources.items():
            self.on_node(source, "discard-retired", one)

    def _can_update_in_place(self, key: str, target: str) -> bool:
        try:
            return self.on_node(target, "staged-links", key) == "none"
        except ManorError:
            return False

    def _must_copy(self, key: str, pin: VolumePin, target: str) -> bool:
        source = pin.host
        if pin.swap:
            raise ManorError(f"{key} waits for {source} to finish a move or restore; see `manor volumes`")
        here = self.on_node(source, "state", key)
        if source != target and self.on_node(target, "state", key) == "present":
            if here == "present":
                raise ManorError(f"{target} has a stale copy; `manor volumes remove {key} --node {target}` deletes it")
            if target not in pin.empty_on:  # else it is what an interrupted move has left, and the scheduler follows
                raise ManorError(f"{key} is gone from {source}; `manor volumes promote` uses the copy on {target}")
            return False
        if here == "absent":
            raise ManorError(f"{key} does not exist on {source}")
        if here == "moved":
            self.on_node(source, "reinstate", key)
        return source != target
