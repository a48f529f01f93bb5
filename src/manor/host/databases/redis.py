"""Redis and Valkey. They hold their data in memory, and load either a snapshot or an append-only log at their start.

So a server is told to save before a backup, gets time to save before a stop, and must read the file that has the data.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import posixpath
import re
import shlex
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.config.polling import wait_for
from manor.host.databases import files
from manor.host.databases.capabilities import Dump, Engine, Memory, ReadCommand
from manor.host.databases.files import KEPT_SUFFIX, Content, Entries, list_entries, open_files, read_start
from manor.host.databases.sources import Miss, Source
from manor.host.kernel import namespaces, process, tcp_sockets
from manor.host.kernel.rooted_paths import read_inside

SAVE_WITHIN_S: Final = 3600.0
REPLY_WITHIN_S: Final = 30.0
# This limits the size of a reply or a config file.
BYTES_MAX: Final = 1 << 20
_NAME: Final = "Redis or Valkey"
_PROGRAMS: Final = ("redis-server", "valkey-server", "keydb-server")
_DEFAULTS: Final = {"dir": ".", "appendonly": "no", "dbfilename": "dump.rdb", "appenddirname": "appendonlydir"}
_REQUIREPASS: Final = r"""(?m)^[^#\n]*?requirepass[ \t]+(?:"([^"\n]*)"|'([^'\n]*)'|(\S+))"""
# Since Redis 7, a log has a manifest, which is named like the log plus this suffix.
_MANIFEST: Final = ".manifest"
_LOG_PART: Final = re.compile(r"\.[0-9]+\.incr\.aof\Z")
SNAPSHOT_HEADER: Final = re.compile(rb"REDIS[0-9]{4}|VALKEY[0-9]{3}")
_START_BYTES: Final = 4096
# From Redis's rdb.h:
_AUXILIARY_FIELD: Final = 0xFA
_END_OF_FILE: Final = 0xFF
_CHECKSUM_BYTES: Final = 8
_SHORT_STRING_MAX: Final = 63
_INTEGER_BYTES: Final = {0xC0: 1, 0xC1: 2, 0xC2: 4}
_LOADED_AFTER_S: Final = 0.05
_IDLE_SETTLES_S: Final = 2.0
_BUSY_SETTLES_S: Final = 10.0

# --- its files and settings -------------------------------------------------------------------------------------------


def _find_contents(top: int, entries: Entries, reads_headers: bool) -> Iterator[Content]:
    """Yield the snapshots and logs that a server could load if this were its directory.

    A snapshot is known by its header. Unless it `reads_headers`, files are opened only beside one that ends in `.rdb`.
    """
    # A directory with a manifest holds the parts of a log that belongs to its parent directory.
    if _logs_among(entries):
        return
    reads_headers = reads_headers or any(name.endswith(".rdb") for name in entries)
    for name, entry in entries.items():
        if not entry.is_file(follow_symlinks=False) or name.endswith(KEPT_SUFFIX) or name.startswith("temp-"):
            continue
        if name.endswith(".aof"):
            yield _content(top, [name], log=name)
        elif reads_headers and SNAPSHOT_HEADER.match(read_start(top, name, _START_BYTES)):
            yield _content(top, [name], snapshot=name)
    for directory in (name for name in files.subdirectories(entries) if reads_headers or name.startswith("append")):
        for log, parts in _logs_among(list_entries(top, directory)).items():
            yield _content(top, [f"{directory}/{part}" for part in parts], log=f"{directory}/{log}")


def _logs_among(names: Mapping[str, object]) -> dict[str, list[str]]:
    """Return the logs that have a manifest in a directory, each with its parts."""
    logs = (name.removesuffix(_MANIFEST) for name in names if name.endswith(_MANIFEST))
    parts = {
        log: [name for name in names if re.fullmatch(rf"{re.escape(log)}(\..+\.(aof|rdb))?", name)] for log in logs
    }
    return {log: found for log, found in parts.items() if found}


def _content(top: int, paths: list[str], *, snapshot: str = "", log: str = "") -> Content:
    statuses = files.read_statuses(top, paths)
    return Content(
        engine=_NAME,
        has_data=not all(_is_empty(read_start(top, file, _START_BYTES)) for file in statuses),
        fingerprint=files.fingerprint_of(statuses),
        snapshot=snapshot,
        log=log,
        changed_ns=max((status.st_mtime_ns for status in statuses.values()), default=0),
    )


def _is_empty(start: bytes) -> bool:
    """Return whether a file has nothing, or only a snapshot that ends after its auxiliary fields."""
    header = SNAPSHOT_HEADER.match(start)
    if header is None:
        return not start
    position = header.end()
    # A long or compressed field cannot be skipped, so such a file counts as having data.
    with contextlib.suppress(IndexError, KeyError):
        while start[position] == _AUXILIARY_FIELD:
            position = _after_string(start, _after_string(start, position + 1))
        return start[position] == _END_OF_FILE and len(start) <= position + 1 + _CHECKSUM_BYTES
    return False


def _after_string(content: bytes, position: int) -> int:
    length = content[position]
    return position + 1 + (length if length <= _SHORT_STRING_MAX else _INTEGER_BYTES[length])


def _loaded_path(arguments: Sequence[str], read: Callable[[str], bytes | None]) -> str | None:
    """Return the snapshot or the log's directory that a command and its config file select. None if that is unknown."""
    settings = dict(_DEFAULTS)
    if arguments and not arguments[0].startswith("--"):
        text = read(arguments[0])
        if text is None:
            return None
        settings |= _parse(text.decode(errors="replace"))
    # An option and its value may share one argument.
    words = " ".join(arguments).split()
    settings |= {word[2:].lower(): value for word, value in itertools.pairwise(words) if word.startswith("--")}
    if "include" in settings or "$" in settings["appendonly"]:
        return None
    is_append_only = settings["appendonly"].lower() == "yes"
    return posixpath.join(settings["dir"], settings["appenddirname" if is_append_only else "dbfilename"])


def _parse(text: str) -> dict[str, str]:
    settings = {}
    for line in text.splitlines():
        if line.lstrip().lower().startswith((*_DEFAULTS, "include")):
            # Redis would reject a malformed line too.
            with contextlib.suppress(ValueError):
                name, value = shlex.split(line)
                settings[name.lower()] = value
    return settings


def _describe_miss(source: Source, miss: Miss) -> str:
    """Return why a server would not read a copy of its volume, and the remedy."""
    if miss.content is None or miss.directory != source.directory:
        cause = f"Redis reads {source.directory!a}, but this copy has its files in {miss.directory!a}"
        return f"{cause}; use a copy with that layout"
    if source.names and source.is_log == bool(miss.content.log):
        directory, name = posixpath.split(source.names[0])
        told = f"`{'appendfilename' if source.is_log else 'dbfilename'}` is {name!a}"
        told += f" and `appenddirname` is {directory!a}" if directory else ""
        return f"Redis's {told}, but this copy has {miss.content.file!a}; deploy with that name, and repeat this"
    if source.is_log:
        cause = "Redis reads only append-only files, but this copy has a snapshot"
        return (
            f"{cause}; deploy with `--appendonly no`, repeat this, and run `CONFIG SET appendonly yes` to switch back"
        )
    cause = "Redis reads only its snapshot, but this copy has newer append-only files"
    return f"{cause}; deploy with `--appendonly yes`, and repeat this"


# --- its running server -----------------------------------------------------------------------------------------------


def open_log(pid: int, *, idle_s: float = _IDLE_SETTLES_S) -> str | None:
    """Return a server's log as `Content` names it, or "" if it has none. None until it has loaded. Raises OSError.

    `idle_s` is how old a sleeping server must be to count as having none, if the kernel does not tell where it sleeps.
    """
    has_begun_loading = _has_begun_loading(pid, idle_s)
    proc = Path(f"/proc/{pid}")
    directory = os.readlink(proc / "cwd")
    log = ""
    for number in os.listdir(proc / "fd"):
        # The server may have closed the file since the listing.
        with contextlib.suppress(FileNotFoundError):
            path = os.readlink(proc / "fd" / number)
            if int(number) <= 2 or not Path(path).is_relative_to(directory) or not (proc / "fd" / number).is_file():
                continue
            flags = int((proc / "fdinfo" / number).read_text().partition("flags:")[2].split()[0], 8)
            if flags & os.O_ACCMODE == os.O_RDONLY and path.endswith((".aof", ".rdb")):
                return None
            # Its `logfile` is open for appending too, but only while it writes a line.
            if path.endswith(".aof") or (flags & os.O_APPEND and has_begun_loading and not path.endswith(".log")):
                log = _LOG_PART.sub("", posixpath.relpath(path, directory))
    return log if log or has_begun_loading else None


def _seems_loaded(pid: int) -> bool:
    """Return whether a server has probably loaded, without a log. That shows sooner than `open_log` is sure."""
    return open_log(pid, idle_s=_LOADED_AFTER_S) == ""


def _has_begun_loading(pid: int, idle_s: float) -> bool:
    """Return whether the server is past the moment between starting its threads and opening its files.

    Its main thread shows that by sleeping in the event loop. But it may be busy, and a busy kernel may not tell.
    """
    with contextlib.suppress(FileNotFoundError):
        if re.search("ep_?poll", Path(f"/proc/{pid}/wchan").read_text()):
            return True
    newest_thread = max(process.start_time(int(thread)) for thread in os.listdir(f"/proc/{pid}/task"))
    age_s = process.boottime() - newest_thread / os.sysconf("SC_CLK_TCK")
    return age_s > (idle_s if process.state(pid) == "S" else _BUSY_SETTLES_S)


def _has_log(pid: int) -> bool:
    return any(open_files(pid, r"/(?!temp-)[^/]*\.aof\Z"))


def _is_saving(pid: int) -> bool:
    """Return whether the server itself writes a snapshot, as it does before it exits."""
    return any(open_files(pid, r"/temp-[0-9]+\.rdb\Z"))


# --- its protocol -----------------------------------------------------------------------------------------------------


def _save(pid: int, read_command: ReadCommand, only_changes: bool) -> None:
    """Have the server write its snapshot, which it replaces atomically. Raises ManorError."""
    deadline = time.monotonic() + SAVE_WITHIN_S
    try:
        # Until it has opened its log, it has no port or refuses commands.
        wait_for(lambda: open_log(pid) is not None, SAVE_WITHIN_S, 0.1)
        with _logged_in(pid, read_command) as server:
            # A save that is already running lacks the latest writes.
            _wait_for_save(server, deadline)
            if only_changes and "rdb_changes_since_last_save:0\r" in _call(server, "INFO", "persistence"):
                return
            if not (reply := _call(server, "BGSAVE")).startswith("+") and not _reports_saving(server):
                raise ManorError(reply[:200])
            _wait_for_save(server, deadline)
            if "rdb_last_bgsave_status:ok" not in _call(server, "INFO", "persistence"):
                raise ManorError("BGSAVE has failed")
    except (ManorError, OSError, ValueError) as error:
        remedy = "see its log, or start it with `--appendonly yes`"
        raise ManorError(f"cannot make Redis save its data: {error}; {remedy}") from error


def read_setting(pid: int, read_command: ReadCommand, name: str = "dbfilename") -> str:
    """Return a setting of the running server, or nothing if it does not tell."""
    with contextlib.suppress(ManorError, OSError, ValueError), _logged_in(pid, read_command) as server:
        server.sendall(f"CONFIG GET {name}\r\n".encode())
        with server.makefile("rb") as replies:
            if replies.readline(BYTES_MAX) == b"*2\r\n":
                # The reply has four more lines: the name's size, the name, the value's size and the value.
                *_, value = (replies.readline(BYTES_MAX) for _ in range(4))
                return os.fsdecode(value.removesuffix(b"\r\n"))
    return ""


@contextlib.contextmanager
def _logged_in(pid: int, read_command: ReadCommand) -> Iterator[socket.socket]:
    with namespaces.in_network_namespace(f"/proc/{pid}/ns/net", lambda: _connect(pid)) as server:
        passwords = _passwords(pid, read_command)
        while _call(server, "PING") != "+PONG":
            if (password := next(passwords, None)) is None:
                raise ManorError("it is loading, or its password is not known")
            _call(server, "AUTH", password)
        yield server


def _connect(pid: int) -> socket.socket:
    """Connect to the lowest IPv4 port on which this very process listens; a cluster's bus has a higher one."""
    own = set(open_files(pid))
    listening = (row for row in tcp_sockets.read_sockets(str(pid), "tcp") if row.state == tcp_sockets.LISTEN)
    endpoint = min(
        (row.local for row in listening if f"socket:[{row.inode}]" in own), key=tcp_sockets.port_of, default=""
    )
    if not endpoint:
        raise ManorError("it has no IPv4 port")
    address = tcp_sockets.address_of(endpoint)
    host = "127.0.0.1" if address.is_unspecified else str(address)
    return socket.create_connection((host, tcp_sockets.port_of(endpoint)), timeout=REPLY_WITHIN_S)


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


def _reports_saving(server: socket.socket) -> bool:
    return "rdb_bgsave_in_progress:1" in _call(server, "INFO", "persistence")


def _wait_for_save(server: socket.socket, deadline: float) -> None:
    if not wait_for(lambda: not _reports_saving(server), deadline - time.monotonic(), 0.1):
        raise ManorError(f"BGSAVE takes over {SAVE_WITHIN_S:.0f} s")


def _passwords(pid: int, read_command: ReadCommand) -> Iterator[str]:
    """Yield the passwords in the server's own container: in its command, config file, environment or secret files."""
    words, variables = read_command()
    yield from (value for word, value in itertools.pairwise(words) if word == "--requirepass")
    texts = [*words, *variables.values()]
    configs = [_read(pid, path) for text in texts for path in re.findall(r"/\S+\.conf\b", text)]
    for text in (*texts, *configs):
        yield from ("".join(groups) for groups in re.findall(_REQUIREPASS, text))
    for name, value in variables.items():
        if re.search("PASS|AUTH", name):
            yield _read(pid, value).strip() if name.endswith("_FILE") else value
    yield from (_read(pid, path).strip() for word in words for path in re.findall(r"/run/secrets/[\w.-]+", word))


def _read(pid: int, path: str) -> str:
    try:
        return os.fsdecode(read_inside(f"/proc/{pid}/root", path, BYTES_MAX))
    except OSError:
        return ""


MEMORY: Final = Memory(
    find_contents=_find_contents,
    loaded_path=_loaded_path,
    open_log=open_log,
    seems_loaded=_seems_loaded,
    has_log=_has_log,
    is_saving=_is_saving,
    save=_save,
    snapshot_name=read_setting,
    default_snapshot=_DEFAULTS["dbfilename"],
    describe_miss=_describe_miss,
    checkers=("redis-check-rdb", "valkey-check-rdb", "keydb-check-rdb"),
)
REDIS: Final = Engine(
    name=_NAME,
    markers=(r"dump\.rdb", "appendonlydir", r"appendonly\.aof"),
    owns_directory=False,
    # Before Redis 6, threads have the name of the program.
    threads=("bio_close_file", *_PROGRAMS),
    enters_directory=True,
    without_data=("--sentinel", "[sentinel]"),
    programs=_PROGRAMS,
    options=("--dir",),
    default=".",
    memory=MEMORY,
    # The pattern matches the summary that `redis-cli --pipe` prints after errors.
    dump=Dump(error=r"errors: [1-9]\d*, replies: \d+"),
    is_schemaless=True,
)
