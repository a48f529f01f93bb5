"""Read a rootless-built image from inside a user namespace with its id map.

Such an image's files belong to subordinate ids, so the private ones are read in the namespace, where rsync runs too.
ssh must not: it would consider itself root and use root's keys. rsync's remote shell is therefore the `outside` helper,
which passes its arguments and standard descriptors over a socket to the pushing process, where the real ssh starts.

    python -m manor.image_delivery.id_mapped make                     hold a new namespace, and serve requests on stdin
    python -m manor.image_delivery.id_mapped enter FD COMMAND...      execute COMMAND in the namespace of FD
    python -m manor.image_delivery.id_mapped outside SOCKET ARG...    run the remote shell outside the namespace
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from manor.config.errors import ManorError
from manor.host.kernel import namespaces
from manor.host.kernel.id_map import apply_maps
from manor.image_delivery.attributes import uses_attributes
from manor.image_delivery.manifest import Manifest, build, parse
from manor.image_delivery.scratch import scratch_directory
from manor.image_delivery.source import Source
from manor.model.delivery_errors import DeliveryError, ImageMalformed

READ_WITHIN_S: Final = 3600.0
ARGUMENT_BYTES_MAX: Final = 128 * 1024

_SELF: Final = (sys.executable, "-m", "manor.image_delivery.id_mapped")


class _Namespace(NamedTuple):
    descriptor: int
    holder: socket.socket  # to the process that made it


class IdMapped:
    """Reads one image. Its namespace is made on first use, because that takes longer than to send a small layer."""

    def __init__(self, source: Source, remote_shell: str, cleanup: contextlib.ExitStack) -> None:
        self._source, self._remote_shell, self._cleanup = source, remote_shell, cleanup
        self._made: _Namespace | None = None
        self._lock = threading.RLock()

    def read(self) -> tuple[Manifest, int]:
        """As `manifest.build`."""
        source = self._source
        # From outside, a private config may hide that owners matter.
        if uses_attributes(source.root):
            with contextlib.suppress(PermissionError):
                return build(source.root, uid_map=source.uid_map, gid_map=source.gid_map)
        with open(os.memfd_create("manifest"), "rb") as output, open(os.memfd_create("errors"), "rb") as errors:
            status, _ = self._request(b"read " + os.fsencode(source.root), [output.fileno(), errors.fileno()])
            if status != 0:
                errors.seek(0)
                text = errors.read().decode(errors="replace").strip().rpartition("\n")[2]
                raise (ImageMalformed if status == ImageMalformed.exit_status else DeliveryError)(text)
            output.seek(0)
            set_id = int(output.readline())
            return parse(output.read()), set_id

    def open(self, path: bytes) -> int:
        """Open a file for reading, from inside the namespace if need be. Raises OSError."""
        with contextlib.suppress(PermissionError):
            return os.open(path, os.O_RDONLY)
        number, descriptors = self._request(b"open " + path, [])
        if not descriptors:
            raise OSError(number, os.strerror(number), path)
        return descriptors[0]

    def _namespace(self) -> _Namespace:
        with self._lock:
            self._made = self._made or self._cleanup.enter_context(_make_namespace(self._source))
            return self._made

    def _request(self, message: bytes, descriptors: list[int]) -> tuple[int, list[int]]:
        with self._lock:
            holder = self._namespace().holder
            socket.send_fds(holder, [message], descriptors)
            status, received, _flags, _address = socket.recv_fds(holder, 16, 1)
        if not status:
            raise DeliveryError("the process that reads the image in its user namespace has exited; try again")
        return int(status), received

    @property
    def namespace(self) -> int:
        """The descriptor of the namespace."""
        return self._namespace().descriptor

    def command(self, words: Sequence[str]) -> list[str]:
        """Wrap a command to run in the namespace. It must inherit the `namespace` descriptor."""
        return [*_SELF, "enter", str(self.namespace), *words]

    def serve_remote_shell(self) -> str:
        """Return the `--rsh` for an rsync in the namespace."""
        with self._lock:
            path = self._cleanup.enter_context(_serving(self._remote_shell))
        return shlex.join([*_SELF, "outside", os.fspath(path)])


@contextlib.contextmanager
def open_id_map(source: Source, remote_shell: str) -> Iterator[IdMapped]:
    """Yield an image's reader, whose methods raise DeliveryError."""
    with contextlib.ExitStack() as cleanup:
        yield IdMapped(source, remote_shell, cleanup)


@contextlib.contextmanager
def _serving(remote_shell: str) -> Iterator[Path]:
    """Yield a socket that starts remote shells outside the namespace."""
    with scratch_directory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        path = directory / "remote-shell"
        listening.bind(os.fspath(path))
        listening.listen(64)
        threading.Thread(target=_serve, args=(listening, remote_shell), daemon=True).start()
        try:
            yield path
        finally:
            with contextlib.suppress(OSError):
                listening.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts


@contextlib.contextmanager
def _make_namespace(source: Source) -> Iterator[_Namespace]:
    assert source.uid_map is not None and source.gid_map is not None
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, contextlib.ExitStack() as stack:
        with theirs:  # in its own process group, Ctrl-C does not make it print a traceback
            holder = subprocess.Popen([*_SELF, "make"], stdin=theirs.fileno(), stdout=subprocess.PIPE, process_group=0)
        stack.callback(stack.enter_context(holder).kill)
        assert holder.stdout is not None
        if holder.stdout.readline() != b"ready\n":
            raise DeliveryError("user namespaces are not allowed on this machine; `vagga _doctor` says what to do")
        try:
            apply_maps(holder.pid, source.uid_map, source.gid_map)
            namespace = os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            reason = f"{error.filename or 'id map'}: {error.strerror}"
            raise DeliveryError(f"{source.root}: cannot be read inside its id map: {reason}") from error
        stack.callback(os.close, namespace)
        ours.settimeout(READ_WITHIN_S)
        yield _Namespace(namespace, ours)


def _serve(listening: socket.socket, remote_shell: str) -> None:
    while True:
        try:
            connection, _address = listening.accept()
        except OSError:  # shut down: the push is over
            return
        threading.Thread(target=_start_remote_shell, args=(connection, remote_shell), daemon=True).start()


def _start_remote_shell(connection: socket.socket, remote_shell: str) -> None:
    with connection:
        message, descriptors, _flags, _address = socket.recv_fds(connection, ARGUMENT_BYTES_MAX, 3)
        if not message:  # rsync was stopped meanwhile
            return
        try:
            arguments = [*shlex.split(remote_shell), *json.loads(message)]
            status = subprocess.call(arguments, stdin=descriptors[0], stdout=descriptors[1], stderr=descriptors[2])
        except OSError as error:
            os.write(descriptors[2], f"{error.filename}: {error.strerror}\n".encode())
            status = 127
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        with contextlib.suppress(OSError):  # rsync was stopped meanwhile
            connection.send(str(status).encode())


# The helper subcommands.


def _make() -> int:
    try:
        namespaces.unshare(namespaces.NEWUSER)
    except OSError as error:
        print(error.strerror, flush=True)
        return 1
    print("ready", flush=True)
    with socket.socket(fileno=0) as parent, contextlib.suppress(ConnectionError):
        while _serve_request(parent):
            pass
    return 0


def _serve_request(parent: socket.socket) -> bool:
    """`read ROOT` comes with an output and an error file, and gets a status. `open PATH` gets a descriptor or errno."""
    message, descriptors, _flags, _address = socket.recv_fds(parent, ARGUMENT_BYTES_MAX, 2)
    verb, _, path = message.partition(b" ")
    if verb == b"read":
        with (
            open(descriptors[0], "w") as output,
            open(descriptors[1], "w", errors="replace") as errors,
            contextlib.redirect_stdout(output),
            contextlib.redirect_stderr(errors),
        ):
            status = _read(os.fsdecode(path))
        parent.send(b"%d" % status)
    elif verb == b"open":
        try:
            with open(path, "rb", buffering=0) as file:
                socket.send_fds(parent, [b"0"], [file.fileno()])
        except OSError as error:
            parent.send(str(error.errno).encode())
    return bool(message)


def _enter(namespace: str, words: Sequence[str]) -> int:
    descriptor = int(namespace)
    namespaces.enter(descriptor, namespaces.NEWUSER)
    os.set_inheritable(descriptor, False)
    os.execvp(words[0], list(words))


def _read(root: str) -> int:
    try:
        manifest, set_id = build(Path(root))
    except ManorError as error:
        print(error, file=sys.stderr)
        return error.exit_status
    except OSError as error:
        print(f"{error.filename}: {error.strerror}", file=sys.stderr)
        return 1
    sys.stdout.buffer.write(b"%d\n%s" % (set_id, manifest.text))
    return 0


def _outside(path: str, arguments: Sequence[str]) -> int:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(path)
        socket.send_fds(connection, [json.dumps(list(arguments)).encode()], [0, 1, 2])
        for descriptor in (0, 1):  # otherwise rsync would see no EOF when ssh exits
            os.close(descriptor)
        answer = connection.recv(16)
    return int(answer) & 0xFF if answer else 255


def main(argv: Sequence[str]) -> int:
    role, *rest = argv
    if role == "make":
        return _make()
    if role == "enter":
        return _enter(rest[0], rest[1:])
    assert role == "outside", role
    return _outside(rest[0], rest[1:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
