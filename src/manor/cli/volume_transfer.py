"""Save, load and move named volumes over SSH, so that killing the command at any step loses no data.

Loads and moves are submitted through `volume_operations.py`. While some node is too old for that, the command carries
them out, as it does a save: the scheduler stops a volume's users while this process holds a lease on it, and
`verwalter/volume_files.py` does the work on the nodes. In such a move the source is hidden before the target appears,
and deleted last. The scheduler follows the new copy, whether or not the final action reaches it.
"""

from __future__ import annotations

import contextlib
import secrets
import shlex
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import IO, Any, Final

from manor.cli.clusters import Cluster, act
from manor.cli.node_streams import Watch, last_lines, read_output, run_on, write_locally
from manor.cli.remote import Remote
from manor.cli.volume_operations import Operations
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.deployment.node_features import nodes_without
from manor.deployment.replicated_volumes import require_attached, wait_for_volumes
from manor.features import Feature
from manor.http.client import Client
from manor.provision.calls import Call
from manor.provision.new_members import learn_logins
from manor.transfer.order import Content
from manor.volumes.operation import Operation, Step
from manor.volumes.pin import VolumePin, read_pins
from manor.volumes.request import FileOperation, VolumeRequest
from manor.volumes.space import Space, require_space

_VOLUME: Final[Call[VolumeRequest, str]] = Call(
    name="volume",
    response=str,
    needs=Feature.VOLUMES,
    older=lambda request: ["manor.verwalter.volume_files", "--", request.operation, request.volume, request.transfer],
    timeout_s=None,
)
RENEW_EVERY_S: Final = 20.0
STOP_WITHIN_S: Final = 300.0
POLL_S: Final = 0.2


@dataclass
class Transfer:
    """One command's access to the volumes of a cluster. Volumes are named `SANDBOX/NAME`. Methods raise ManorError."""

    cluster: Cluster
    agent: Client
    say: Callable[[str], None]
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    _last_schedule: Any = field(default=None, init=False, repr=False)

    @property
    def operations(self) -> Operations:
        return Operations(self.agent, self.remote, self.say)

    def schedule(self) -> Any:
        self._last_schedule = retrying(lambda: self.agent.get("/v1/schedule"))["data"]
        return self._last_schedule

    def pins(self) -> dict[str, VolumePin]:
        return read_pins(self.schedule())

    def act(self, action: str, key: str, **fields: str) -> str:
        return str(self._send_action(action, key, **fields)["message"])

    def check_move(self, key: str, target: str) -> list[str]:
        """Return the volumes that must move together, if their users can run on the target."""
        answer = self._send_action("check_volume_move", key, node=target)
        return list(answer.get("volumes") or answer["message"].split())  # an older leader sends only the message

    def _send_action(self, action: str, key: str, **fields: str) -> Any:
        answer = retrying(lambda: act(self.agent, role="_cluster", action=action, volume=key, id=self.id, **fields))
        if not answer.get("ok"):
            raise ManorError(answer.get("error") or "the cluster's scheduler does not manage volumes")
        return answer

    # Commands on nodes.

    def remote(self, node: str) -> Remote:
        learn_logins(self.cluster, lambda: [node])
        for host in self.cluster.file.hosts:
            if node == (host.name if host.address else self.agent.get("/v1/status")["hostname"]):
                return self.cluster.remote(host)
        raise ManorError(f"no SSH login is known for `{node}`; run this where `manor setup` was run")

    def node_command(self, operation: FileOperation, key: str) -> list[str]:
        """What a node runs for an operation that reads or writes a stream."""
        return _VOLUME.streaming(VolumeRequest(operation=operation, volume=key, transfer=self.id))

    def command(self, node: str, operation: FileOperation, key: str) -> list[str]:
        return self.remote(node).command(shlex.join(self.node_command(operation, key)))

    def on_node(
        self,
        node: str,
        operation: FileOperation,
        key: str,
        *,
        stdin: IO[bytes] | None = None,
        stdout: IO[bytes] | None = None,
    ) -> str:
        watch = self.watch(key, node)
        if stdin is None and stdout is None and watch is None:
            return _VOLUME(self.remote(node), VolumeRequest(operation=operation, volume=key, transfer=self.id))
        return run_on(node, self.command(node, operation, key), stdin=stdin, stdout=stdout, watch=watch)

    def watch(self, key: str, node: str) -> Watch | None:
        """What ends a command that is silent because its node has lost the volume."""
        return partial(require_attached, self.agent, key, node) if key in self._replicated else None

    @cached_property
    def _replicated(self) -> set[str]:
        """Without a request of its own, since a call to a node must also work while there is no schedule."""
        return {key for key, pin in read_pins(self._last_schedule or {}).items() if pin.is_movable}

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

    # The lease.

    @contextlib.contextmanager
    def stopped(self, keys: Sequence[str], reason: str) -> Iterator[None]:
        """Stop the volumes' users. On success they stay locked, with a fresh lease that was never interrupted."""
        done = threading.Event()

        def renew() -> None:
            for key in keys:
                self.act("renew_volume_lock", key)

        def keep_renewing() -> None:
            while not done.wait(RENEW_EVERY_S):
                with contextlib.suppress(ManorError):  # the last renewal, below, reports it
                    renew()

        try:
            self.say(f"stopping the users of {', '.join(keys)}")
            for key in keys:
                self.act("lock_volume", key, reason=reason)
            threading.Thread(target=keep_renewing, daemon=True).start()
            self._wait_stopped(keys)
            yield
            renew()
        except (ManorError, OSError, KeyboardInterrupt):
            for key in keys:
                with contextlib.suppress(ManorError):
                    self.act("unlock_volume", key)
            raise
        finally:
            done.set()

    def _wait_stopped(self, keys: Sequence[str]) -> None:
        deadline = time.monotonic() + STOP_WITHIN_S
        while not {
            key for key, pin in self.pins().items() if pin.lock and pin.lock.id == self.id and pin.lock.stopped
        } >= set(keys):
            if time.monotonic() > deadline:
                raise ManorError(
                    f"they did not stop within {STOP_WITHIN_S:.0f} s; is a job running, or the node in maintenance?"
                )
            time.sleep(POLL_S)

    # Operations.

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

    def pin_shipped(self, key: str, node: str) -> VolumePin:
        """Give a node to a volume with shipped files that nothing has written to yet, and return its pin."""
        self.on_node(node, "keep-shipped", key)
        deadline = time.monotonic() + STOP_WITHIN_S
        while (pin := self.pins().get(key)) is None:
            if time.monotonic() > deadline:
                raise ManorError(f"{node} has not reported {key}; see `manor status`")
            time.sleep(POLL_S)
        return pin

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
