"""Redis and Valkey hold their data in memory, so they are recognised by their process, and told to save it first."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.backup.inside import containers_using
from manor.backup.isolated import environment_of
from manor.backup.model import BackupFailed, Target
from manor.config.errors import ManorError
from manor.kernel import cgroups, namespaces
from manor.kernel.rooted_paths import read_inside
from manor.lithos.databases.running import running_servers, servers_among
from manor.lithos.formats.state import RecordStore
from manor.lithos.instance.secret_arguments import reveal_arguments
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.validation.machine_config import read_configured
from manor.volumes.engines import REDIS

SAVE_WITHIN_S: Final = 3600.0
REPLY_WITHIN_S: Final = 30.0
BYTES_MAX: Final = 1 << 20  # of a reply or a config file
TCP_LISTEN: Final = "0A"
_REQUIREPASS: Final = re.compile(r"""(?m)^[^#\n]*?requirepass[ \t]+(?:"([^"\n]*)"|'([^'\n]*)'|(\S+))""")


def find_server(target: Target) -> int | None:
    """Return the PID of a server whose data directory is in the volume."""
    servers = (server for container in containers_using(target) for server in running_servers(container))
    own = (server for server in servers if server.engine is REDIS and server.directory_below(target.path) is not None)
    return min((server.pid for server in own), default=None)


def find_snapshot_file(target: Target, pid: int) -> str | None:
    """Return the path in the volume to which the server saves, or None if it has exited."""
    name = os.path.basename(read_setting(target, pid, "dbfilename")) or "dump.rdb"
    directories = (server.directory_below(target.path) for server in servers_among([pid]))
    return next((os.path.normpath(f"{directory}/{name}") for directory in directories if directory), None)


def has_append_only_file(pid: int) -> bool:
    return any(path.endswith(".aof") for path in _open_files(pid))


def save(target: Target, pid: int, *, only_changes: bool = False) -> None:
    """Have the server write its RDB file, which it replaces atomically. Raises BackupFailed."""
    deadline = time.monotonic() + SAVE_WITHIN_S
    try:
        with _logged_in(target, pid) as server:
            _wait_for_save(server, deadline)  # one that is running lacks the latest writes
            if only_changes and "rdb_changes_since_last_save:0\r" in _call(server, "INFO", "persistence"):
                return
            if not (reply := _call(server, "BGSAVE")).startswith("+") and not _is_saving(server):
                raise ManorError(reply[:200])
            _wait_for_save(server, deadline)
            if "rdb_last_bgsave_status:ok" not in _call(server, "INFO", "persistence"):
                raise ManorError("BGSAVE has failed")
    except (ManorError, OSError, ValueError) as error:
        remedy = "see its log, or start it with `--appendonly yes`"
        raise BackupFailed("method", f"cannot make Redis save its data: {error}; {remedy}") from error


def read_setting(target: Target, pid: int, name: str) -> str:
    """Return a setting of the running server, or nothing if it does not tell."""
    with contextlib.suppress(ManorError, OSError, ValueError), _logged_in(target, pid) as server:
        server.sendall(f"CONFIG GET {name}\r\n".encode())
        with server.makefile("rb") as replies:
            if replies.readline(BYTES_MAX) == b"*2\r\n":
                *_, value = (replies.readline(BYTES_MAX) for _ in range(4))  # the name and the value, after their sizes
                return os.fsdecode(value.removesuffix(b"\r\n"))
    return ""


@contextlib.contextmanager
def _logged_in(target: Target, pid: int) -> Iterator[socket.socket]:
    with namespaces.in_network_namespace(f"/proc/{pid}/ns/net", lambda: _connect(pid)) as server:
        passwords = _passwords(target, pid)
        while _call(server, "PING") != "+PONG":
            if (password := next(passwords, None)) is None:
                raise ManorError("it is loading, or its password is not known")
            _call(server, "AUTH", password)
        yield server


def _open_files(pid: int) -> Iterator[str]:
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile
            yield os.readlink(link)


def _connect(pid: int) -> socket.socket:
    """Connect to the lowest IPv4 port on which this very process listens; a cluster's bus has a higher one."""
    own = set(_open_files(pid))
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    addresses = [row[1].split(":") for row in rows if row[3] == TCP_LISTEN and f"socket:[{row[9]}]" in own]
    if not addresses:
        raise ManorError("it has no IPv4 port")
    host, port = min(addresses, key=lambda address: address[1])
    address = socket.inet_ntoa(bytes.fromhex(host)[::-1]) if int(host, 16) else "127.0.0.1"
    return socket.create_connection((address, int(port, 16)), timeout=REPLY_WITHIN_S)


def _call(server: socket.socket, *words: str) -> str:
    """Return the content of a bulk reply, or else the reply's line with its type character."""
    arguments = (b"$%d\r\n%s\r\n" % (len(word), word) for word in map(os.fsencode, words))
    server.sendall(b"*%d\r\n%s" % (len(words), b"".join(arguments)))
    with server.makefile("rb") as replies:
        if not (reply := replies.readline(BYTES_MAX)):
            raise ManorError("it has closed the connection")
        if reply.startswith(b"$"):
            reply = replies.read(min(max(int(reply[1:]), 0), BYTES_MAX) + 2)
    return reply.decode(errors="replace").strip()


def _is_saving(server: socket.socket) -> bool:
    return "rdb_bgsave_in_progress:1" in _call(server, "INFO", "persistence")


def _wait_for_save(server: socket.socket, deadline: float) -> None:
    while _is_saving(server):
        if time.monotonic() > deadline:
            raise ManorError(f"BGSAVE takes over {SAVE_WITHIN_S:.0f} s")
        time.sleep(0.1)


def _passwords(target: Target, pid: int) -> Iterator[str]:
    """Yield the passwords in the server's own container: in its command, config file, environment or secret files."""
    words, variables = _command_and_environment(target, pid)
    for index, word in enumerate(words[:-1]):
        if word == "--requirepass":
            yield words[index + 1]
    texts = [*words, *variables.values()]
    configs = [_read(pid, path) for text in texts for path in re.findall(r"/\S+\.conf\b", text)]
    for text in (*texts, *configs):
        yield from ("".join(groups) for groups in _REQUIREPASS.findall(text))
    for name, value in variables.items():
        if re.search("PASS|AUTH", name):
            yield _read(pid, value).strip() if name.endswith("_FILE") else value
    yield from (_read(pid, path).strip() for word in words for path in re.findall(r"/run/secrets/[\w.-]+", word))


def _command_and_environment(target: Target, pid: int) -> tuple[list[str], dict[str, str]]:
    """Return the server's arguments and variables. The server has overwritten both in /proc with its title."""
    places = read_master_config(target.master)[1]
    groups = cgroups.groups_of(pid).values()
    records = RecordStore(places.records).read_all()[0]
    record = next((record for record in records if record.cgroup in groups and record.state == "running"), None)
    entries = read_configured(places, only=target.sandbox).sandboxes[target.sandbox].entries.values()
    for instance in (instance for entry in entries for instance in entry.instances):
        if record is not None and str(instance.name) == record.name:
            variables = environment_of(target, instance)
            return list(reveal_arguments(places.files_of(record.id), instance.arguments)), variables
    return [], {}


def _read(pid: int, path: str) -> str:
    try:
        return os.fsdecode(read_inside(f"/proc/{pid}/root", path, BYTES_MAX))
    except OSError:
        return ""
