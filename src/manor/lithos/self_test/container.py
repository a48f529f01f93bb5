"""The built-in container. Its image has only `guest.py`; the node's /usr is mounted read-only, for Python."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.host.kernel.files import closing_fd, remove_tree
from manor.host.lithos_files.container import ContainerConfig, DataVolume, Readonly, Statedir
from manor.host.lithos_files.field_types import InstanceName, Span
from manor.host.lithos_files.processes import ProcessEntry
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.host.lithos_files.state import RecordStore
from manor.lithos.errors import StartRefused
from manor.lithos.instance.data_volumes import NOBODY
from manor.lithos.instance.host import Host
from manor.lithos.instance.image_layers import drop_layers
from manor.lithos.instance.start import Request, command_record, kill_leftovers, remove, start
from manor.lithos.network.links import remove_link
from manor.lithos.process_config import read_default_sandbox
from manor.lithos.self_test import guest
from manor.lithos.self_test.protocol import ENTRY, NETWORKS, SANDBOX
from manor.lithos.validation.resolve import resolve_instance
from manor.lithos.validation.results import Instance

DIRECTORY: Final = ".self-test"  # in place of a role's name in the sandbox's paths; no role can have it
PYTHON: Final = "/usr/bin/python3"
NAME: Final = InstanceName(SANDBOX, ENTRY, 0)

Call = tuple[Callable[..., str | None], Sequence[object]]  # a function of `guest.py`, and its arguments


class GuestExited(ManorError):
    """The container has stopped responding."""


def choose_sandbox(host: Host) -> SandboxConfig:
    """Return the default sandbox. A node without one need not support all that it uses, and gets a minimal one."""
    if host.places.default_sandbox.exists():
        default = read_default_sandbox(host.places.default_sandbox, warn=lambda _: None).value
        if default.own_ids and default.volumes_dir is not None:
            return default.for_role(DIRECTORY)
    nobody = (Span(NOBODY, NOBODY),)
    image = host.places.self_test / DIRECTORY
    return SandboxConfig(image_dir=str(image), allow_users=nobody, allow_groups=nobody, resolv_conf=os.devnull)


class BuiltInContainer:
    """The self-test's container. Its methods need the self-test's lock."""

    def __init__(self, host: Host, sandbox: SandboxConfig) -> None:
        self._host = host
        self._sandbox = sandbox
        self._image = Path(sandbox.image_dir)
        self._log = host.places.self_test / "output"
        self._directories = [Path(path) for path in (sandbox.image_dir, sandbox.volumes_dir) if path is not None]
        self._new_parents = {parent for path in self._directories for parent in path.parents if not parent.exists()}

    def start(self, *, routed: bool) -> str | None:
        """Return its address. Raises StartRefused, LaunchFailed, OSError."""
        self._write_image()
        instance = self._instance(routed=routed)
        record = replace(command_record(instance, self._host), output=str(self._log), scratch=True)
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._channel = ours.makefile("rwb")
            request = Request(instance=instance, record=record, sockets={0: theirs.fileno()}, scratch_volumes=True)
            record = start(request, self._host).record
        RecordStore(self._host.places.records).write(replace(record, state="running", ready_at=record.started_at))
        volumes = self._sandbox.volumes_dir
        self.volume = Path(volumes, "data") if volumes else self._host.places.state_of(record.id)
        return record.address

    def run(self, *calls: Call) -> list[str | None]:
        """Run the calls inside, all at once. Raises GuestExited."""
        try:
            self._channel.write(msgspec.json.encode([(call.__name__, values) for call, values in calls]) + b"\n")
            self._channel.flush()
            return msgspec.json.decode(self._channel.readline(), type=list[str | None])
        except (OSError, msgspec.DecodeError):
            last_line = self._log.read_text(errors="replace").strip().rpartition("\n")[2]
            raise GuestExited(f"it exited after this output: {last_line}") from None

    def remove(self) -> None:
        """Remove whatever exists of it, also from an earlier test."""
        places = self._host.places
        for record in RecordStore(places.records).read_all()[0]:
            if record.name == str(NAME):
                kill_leftovers(record, self._host)
                if record.address is not None:
                    remove_link(record.address)
                remove(record, self._host, retired=True)
        drop_layers(places.layers, self._image)
        for claim in places.id_ranges.iterdir():
            if os.readlink(claim) == SANDBOX:
                claim.unlink()
        for directory in filter(os.path.lexists, self._directories):
            remove_tree(directory)
        for parent in sorted(self._new_parents, reverse=True):
            with contextlib.suppress(OSError):  # a project has begun to use it
                parent.rmdir()

    def _write_image(self) -> None:
        """Create the container's image.

        The parent belongs to verwalter, which must not be able to redirect root's writes.
        """
        self._image.mkdir(parents=True)
        with closing_fd(os.open(self._image, os.O_DIRECTORY | os.O_NOFOLLOW)) as fd:
            if os.fstat(fd).st_uid != 0:
                raise StartRefused(f"{self._image} does not belong to root, who has just created it")
            image = Path(f"/proc/self/fd/{fd}")
            for name in ("dev", "proc", "sys", "etc", "usr", guest.VOLUME.lstrip("/")):
                (image / name).mkdir()
            for name in ("lib", "lib64"):
                (image / name).symlink_to(f"usr/{name}")
            shutil.copyfile(guest.__file__, image / "guest.py")

    def _instance(self, *, routed: bool) -> Instance:
        sandbox = replace(self._sandbox, readonly_paths={"/usr": "/usr"}, network="routed" if routed else "host")
        volume = DataVolume(name="data", owned=True) if sandbox.own_ids else Statedir()
        config = ContainerConfig(
            kind="Command",
            executable=os.path.realpath(PYTHON),
            arguments=("-ISB", "/guest.py"),
            user_id=sandbox.allow_users[0].low if sandbox.allow_users else None,
            group_id=sandbox.allow_groups[0].low if sandbox.allow_groups else None,
            writable_root=sandbox.own_ids,
            volumes={"/usr": Readonly(path="/usr"), guest.VOLUME: volume},
            networks=NETWORKS if routed else (),
        )
        entry = ProcessEntry(kind="Command", image=DIRECTORY, config="/self-test")
        instance, findings = resolve_instance(NAME, entry, sandbox, config, self._image)
        if instance is None:
            raise StartRefused("; ".join(finding.text for finding in findings if not finding.warning))
        return instance
