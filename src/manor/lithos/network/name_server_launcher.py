"""Give containers with `networks` their DNS server: the supervisor's side of `name_server.py`. Blocking.

A container's sockets are bound before it starts, so its first query waits for the server instead of failing. A lock on
the container's list of upstream servers travels with them: while it is held, the container is being served.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import select
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel import cgroups, namespaces, process
from manor.host.kernel.files import write_whole
from manor.host.lithos_files.state import Record
from manor.lithos.network import dns, dns_resolver, name_server

TIMEOUT_S: Final = 30.0
SOCKET_NAME: Final = "name-server"


def installed_version() -> str:
    """Return a text that changes whenever a package replaces the server's code."""
    return str(os.stat(name_server.__file__).st_ctime_ns)


def start_detached(words: list[str], inherited: socket.socket) -> None:
    """Start a process that outlives this one, and pass it a socket."""
    subprocess.run(
        ["setsid", "--fork", *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd="/",
        env={name: value for name, value in os.environ.items() if name.startswith(("PATH", "PYTHON"))},
        pass_fds=[inherited.fileno()],
    )


def write_zone(files: Path, zone: dns.Zone) -> bool:
    """Return whether it has changed. `files`: the container's directory."""
    path, text = files / name_server.ZONE_FILE, msgspec.json.encode(zone, order="sorted")
    with contextlib.suppress(FileNotFoundError):
        if path.read_bytes() == text:
            return False
    with contextlib.suppress(FileNotFoundError):  # the container has been removed meanwhile
        write_whole(path, text)
    return True


def split_resolv_conf(text: str, *, through_node: bool = False) -> tuple[str, list[str]]:
    """Return a resolv.conf that names only 127.0.0.11, and the IPv4 servers that it named before.

    `through_node`: it is the node's own file, whose servers on loopback or IPv6 only the node can reach.
    """
    lines, servers = [f"nameserver {dns.ADDRESS}"], []
    for words in map(str.split, text.splitlines()):
        if words[:1] == ["nameserver"]:
            with contextlib.suppress(ValueError, IndexError):
                servers.append(ipaddress.ip_address(words[1]))
        elif words[:1] in (["search"], ["domain"], ["options"]):
            lines.append(" ".join(words))
    if not any(" ndots:" in line for line in lines):
        lines.append("options ndots:0")  # try a service's name before the search domains
    upstreams = []
    for server in sorted(servers, key=lambda server: server.version):
        if through_node and (server.is_loopback or server.version == 6):
            upstreams.append(f"{dns_resolver.ON_NODE}{server}")
        elif server.version == 4 and str(server) != dns.ADDRESS:
            upstreams.append(str(server))
    return "".join(f"{line}\n" for line in lines), upstreams


class NameService:
    """The name server of one machine. Its methods raise OSError; all but `is_running` need the router's lock."""

    def __init__(self, directory: Path, parent_cgroup: str) -> None:
        self._directory, self._cgroup = directory, f"/{parent_cgroup}/lithos-dns"

    def add(self, files: Path, namespace: int, *, shared: bool = False, through_node: bool = False) -> None:
        """Serve a container that is about to start, and point its resolv.conf at the server."""
        upstreams: list[str] = []
        with contextlib.suppress(FileNotFoundError):  # an image without that file
            text, upstreams = split_resolv_conf((files / "resolv.conf").read_text("latin-1"), through_node=through_node)
            (files / "resolv.conf").write_text(text, "latin-1")
        write_whole(files / name_server.UPSTREAMS_FILE, " ".join(upstreams).encode(), mode=0o600)
        namespaces.in_network_namespace(namespace, dns_resolver.redirect_queries)
        self._hand_over(files, namespace, shared=shared)

    def restore(self, files: Path, record: Record) -> None:
        """Serve a running container again, if the server that had it is gone."""
        if record.init_pid is None:
            return
        with (
            contextlib.suppress(FileNotFoundError, ProcessLookupError),  # it has exited
            open(f"/proc/{record.init_pid}/ns/net", "rb") as namespace,
        ):
            if process.start_time(record.init_pid) == record.init_start_time:
                self._hand_over(files, namespace.fileno(), shared=record.shared_network is not None)

    def is_running(self) -> bool:
        with contextlib.suppress(OSError), self._connect():
            return True
        return False

    def upgrade(self, version: str) -> None:
        """Have a running server re-execute itself, unless it runs this version."""
        with contextlib.suppress(OSError), self._connect() as control:
            control.send(name_server.VERSION + version.encode())

    def stop(self) -> None:
        """Wait until the process has exited, so that the supervisor's cgroup can be removed."""
        ours, theirs = socket.socketpair()
        with contextlib.suppress(OSError, ValueError), ours, theirs, self._connect() as control:
            socket.send_fds(control, [name_server.STOP], [theirs.fileno()])
            ours.settimeout(TIMEOUT_S)
            with open(os.pidfd_open(int(ours.recv(20))), "rb") as server:
                signal.pidfd_send_signal(server.fileno(), signal.SIGKILL)
                exited = select.poll()
                exited.register(server, select.POLLIN)
                exited.poll(TIMEOUT_S * 1000)
            cgroups.remove(self._cgroup)

    def _hand_over(self, files: Path, namespace: int, *, shared: bool) -> None:
        if not self.is_running():
            self._start()
        with open(files / name_server.UPSTREAMS_FILE, "rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
            udp, tcp = namespaces.in_network_namespace(namespace, lambda: dns_resolver.listen(shared=shared))
            with udp, tcp, self._connect() as control:
                socket.send_fds(control, [os.fsencode(files)], [namespace, udp.fileno(), tcp.fileno(), lock.fileno()])

    def _start(self) -> None:
        path = self._directory / SOCKET_NAME
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as control, self._short_path() as address:
            control.bind(address)
            words = name_server.command(control, path, self._cgroup, installed_version())
            start_detached(words, control)

    @contextlib.contextmanager
    def _connect(self) -> Iterator[socket.socket]:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as control, self._short_path() as address:
            control.settimeout(TIMEOUT_S)
            control.connect(address)
            yield control

    @contextlib.contextmanager
    def _short_path(self) -> Iterator[str]:
        """Yield a short alias of the socket's path. Socket paths are limited to 107 bytes."""
        fd = os.open(self._directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield f"/proc/self/fd/{fd}/{SOCKET_NAME}"
        finally:
            os.close(fd)
