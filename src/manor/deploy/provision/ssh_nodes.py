"""Read, write and lock the cluster record on nodes over SSH."""

from __future__ import annotations

import base64
import contextlib
import getpass
import shlex
import socket
import subprocess
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT
from manor.deploy.provision.calls import Call
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import ClusterBusy
from manor.deploy.provision.joining import in_parallel
from manor.deploy.provision.key_files import parse_options, sandbox_key_paths
from manor.deploy.provision.node_state import NodeState, Peer, parse_files
from manor.deploy.provision.record import Record
from manor.deploy.provision.remote import Remote, RemoteFailed, connection_errors
from manor.deploy.provision.survey import Survey
from manor.host.lithos_files.sandbox import DEFAULT_SANDBOX_KEY
from manor.host.shell import shell_script
from manor.model.protocol import UNSTATED_PROTOCOL

READ_TIMEOUT_S: Final = 120.0
LOCKED_MEMBERS: Final = 3
HEARTBEAT_S: Final = 10.0

_INSTALL_RECORD: Final[Call[Record, str]] = Call(name="install-record", response=str)
_NODE_KEY: Final[Call[None, str]] = Call(name="node-key", response=str)


class _Peers(msgspec.Struct):
    peers: tuple[Peer, ...]


class SshNodes:
    """The `Nodes` of a saved cluster."""

    def __init__(self, cluster: Cluster, leaving: Iterable[Host] = ()) -> None:
        """Treat the hosts in `leaving` as unreachable without an attempt, which takes long if they are down."""
        self._cluster = cluster
        self._leaving = {name for host in leaving for name in (host.login.rpartition("@")[2], host.name, host.address)}
        # This maps each login to the reason why connecting failed, or to None if it succeeded.
        self._connections: dict[str, str | None] = {}

    def read(self, logins: Sequence[str]) -> Mapping[str, NodeState | str]:
        for login in logins:
            if login.rpartition("@")[2] in self._leaving:
                self._connections[login] = f"{login}: is leaving the cluster"
        new = [login for login in logins if login not in self._connections]
        self._connections.update(zip(new, connection_errors(list(map(self._cluster.remote, new))), strict=True))
        return dict(zip(logins, in_parallel(self._read, logins), strict=True))

    def has_failed_to_connect(self, login: str) -> bool:
        return self._connections.get(login) is not None

    def _read(self, login: str) -> NodeState | str:
        try:
            return self._connections[login] or read_node_state(self._cluster.remote(login))
        except RemoteFailed as error:
            return str(error)
        except ManorError as error:
            return f"{login}: {error} (`manor setup` restores the file if you delete it)"

    def write(self, logins: Sequence[str], record: Record) -> Mapping[str, str]:
        def write(login: str) -> str | None:
            try:
                _INSTALL_RECORD(self._cluster.remote(login), record)
            except RemoteFailed as error:
                return str(error)
            return None

        return {login: error for login, error in zip(logins, in_parallel(write, logins), strict=True) if error}

    def share_tokens(self, survey: Survey, record: Record) -> None:
        """Give the record's tokens to the members. Raises SetupFailed."""
        in_parallel(lambda name: _INSTALL_RECORD(self._cluster.remote(survey.logins[name]), record), survey.configured)

    def create_node_key(self, login: str) -> str:
        """Return the node's public key."""
        return _NODE_KEY(self._cluster.remote(login), None)

    @contextlib.contextmanager
    def locked(self, survey: Survey) -> Iterator[None]:
        """Keep other administrators' setups and rotations out. Raises ClusterBusy.

        Everybody locks the same few members, and any machine that is about to become one.
        """
        members = [survey.logins[name] for name in sorted(survey.configured)][:LOCKED_MEMBERS]
        others = {state.name: survey.logins[name] for name, state in survey.reached.items() if state.is_blank}
        others |= {state.name: login for login, state in survey.joining.items()}
        logins = [*members, *(others[name] for name in sorted(others))]
        with contextlib.ExitStack() as stack:
            # The first lock is taken alone, so that one of two competing commands wins.
            for batch in (logins[:1], logins[1:]):
                in_parallel(lambda login: stack.enter_context(self._lock(login)), batch)
            yield

    @contextlib.contextmanager
    def _lock(self, login: str) -> Iterator[None]:
        words = shlex.join(["sh", "-euc", shell_script("lock_setup"), "sh", "@".join(this_user())])
        command, pipe = self._cluster.remote(login).command(words), subprocess.PIPE
        released = threading.Event()
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0) as holder:
            assert holder.stdin is not None and holder.stdout is not None
            state, _, rival = holder.stdout.readline().decode(errors="replace").strip().partition(" ")
            if state == "busy":
                raise ClusterBusy(f"{login}: is being changed by {rival}; try again when that command has finished")
            if state != "locked":
                raise RemoteFailed(f"{login}: cannot lock /run/manor-setup.lock; check the connection and try again")
            heartbeat = threading.Thread(target=_beat, args=(holder.stdin.fileno(), released), daemon=True)
            heartbeat.start()
            try:
                yield
            finally:
                released.set()
                heartbeat.join()
                holder.stdin.close()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    holder.wait(HEARTBEAT_S)
                holder.terminate()


def _beat(descriptor: int, released: threading.Event) -> None:
    with contextlib.suppress(OSError), open(descriptor, "wb", buffering=0, closefd=False) as pipe:
        while not released.wait(HEARTBEAT_S):
            pipe.write(b".")


def this_user() -> tuple[str, str]:
    """Return the names of the local user and of this computer."""
    try:
        return getpass.getuser(), socket.gethostname()
    except (KeyError, OSError):
        # A container's user may have no name.
        return "unknown", socket.gethostname()


def read_node_state(remote: Remote) -> NodeState:
    """Read a node's files. That takes a second trip only if a sandbox names another key file than the default."""
    values = _read_values(remote, [DEFAULT_SANDBOX_KEY])
    key_paths = set(sandbox_key_paths({path.removeprefix("/etc/"): value for path, value in values.items()}).values())
    if key_paths - {DEFAULT_SANDBOX_KEY}:
        values = _read_values(remote, sorted(key_paths))
    elif not key_paths:
        values.pop(DEFAULT_SANDBOX_KEY, None)
    return _parse_state(values)


def _read_values(remote: Remote, paths: Sequence[str]) -> dict[str, bytes]:
    output = remote.run(shell_script("read_state"), str(CANTAL_PORT), *paths, timeout_s=READ_TIMEOUT_S)
    return {name: base64.b64decode(value) for name, _, value in (line.rpartition(" ") for line in output.splitlines())}


def _parse_state(values: Mapping[str, bytes]) -> NodeState:
    def text(name: str) -> str:
        return values.get(name, b"").decode(errors="replace").strip()

    try:
        peers = msgspec.json.decode(values.get("peers", b""), type=_Peers).peers
    except msgspec.MsgspecError:
        # The response cannot be decoded if cantal is not running.
        peers = ()
    settings = parse_options(values.get("/etc/verwalter/verwalter.yaml", b""))
    return replace(
        parse_files(text("name"), {path: content for path, content in values.items() if path.startswith("/")}),
        hostname=text("hostname"),
        machine_id=text("machine_id"),
        protocol=int(text("protocol")) if text("protocol").isdecimal() else UNSTATED_PROTOCOL,
        addresses=tuple(text("addresses").split()),
        peers=peers,
        daemon_options=text("/etc/default/cantal"),
        wireguard=text("wireguard"),
        has_etc=bool(text("etc")),
        has_fixed_roles=not {"roles-from-releases", "roles_from_releases"} & settings.keys(),
    )
