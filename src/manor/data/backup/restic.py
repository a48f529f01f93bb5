"""Run restic 0.14 or later. Credentials reach it through its environment and private files, never its arguments."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import IO, Final, TypeVar
from urllib.parse import quote, unquote

import msgspec

from manor.data.backup import history
from manor.data.backup.model import BackupFailed
from manor.data.backup.snapshots import BackupSnapshot, SnapshotRecord
from manor.host.backup_settings import S3_KEYS, TRANSFER_WITHIN_S, Repository, sftp_destination
from manor.host.kernel.files import locked_directory, remove_tree
from manor.host.kernel.process import set_parent_death_signal
from manor.model.backup_status import FailureCause
from manor.model.project_section import MountRecord
from manor.model.volumes.pin import VolumePin

_Line = TypeVar("_Line")

BACKUP_TAG: Final = "manor"
QUERY_WITHIN_S: Final = 120.0
LOCK_WITHIN_S: Final = 120.0
SOME_FILES_UNREAD: Final = 3
_LOCK_NOTE: Final = "locking-"
_UNLOCK: Final = ("unlock",)
_RESTARTS_MAX: Final = 3
_WATCH_EVERY_S: Final = 0.2
_VANISHED_LOCK: Final = re.compile(rb"Load\(<lock/.*retrying.*(?:does not exist|no such file)")
_BLOCK_BYTES: Final = 4096
_STACK_FRAME: Final = re.compile(r"(?m)^\S+\n\t\S+:\d+$\n?")
# restic puts this prefix before ssh's banners and warnings, as well as before its errors.
_SSH_OUTPUT: Final = "subprocess ssh: "
_SSH_FAILED: Final = "unable to start the sftp session"
_WARNING: Final = re.compile(r"(?i)warning\b|unable to open cache|can not obtain extended attribute")
# The alternatives match a repository location, an absolute path, the file or host in one of Go's errors, a domain, and
# a login or host in one of ssh's errors.
_USERS_NAMES: Final = re.compile(
    r"\b(?:s3|sftp|https?):\S.*?(?=: |$)"
    r"|(?<!\S)/.*?(?=: |$)"
    r"|(?<=: )(?:open|[Ll]?stat|read|lookup) .*?(?=: )"
    r"|(?<!\S)[a-z0-9-]+(?:\.[a-z0-9-]+)+"
    r"|(?<!\S)\S+@\S+|\bhost(?:name)? (?!key )\S+"
)
_CAUSE_OF_STATUS: Final[dict[int, FailureCause]] = {10: "missing", 11: "locked", 12: "wrong_key"}
# Before 0.17, restic exits with 1 whatever went wrong, so its messages are all there is. The first match counts.
_CAUSES: Final[Sequence[tuple[FailureCause, str, str]]] = (
    ("wrong_key", "wrong password", "the recovery key does not open the repository"),
    ("locked", "already locked", "the repository is locked; an abandoned lock is removed after 30 minutes"),
    ("full", "no space left|quota|storage.*full", "the repository or this node's disk is full"),
    # SFTP has no error code for a full disk.
    ("full", "Write.*SSH_FX_FAILURE", "the SFTP server cannot write, and is probably full"),
    (
        "credentials",
        "access denied|access key|signature|permission denied|host key verification",
        "the repository refuses the credentials; run `manor backup enable` with valid ones",
    ),
    (
        "unreachable",
        f"dial tcp|connection (re|lost)|timeout|x509|ssh command exited|{_SSH_FAILED}",
        "the repository is unreachable",
    ),
    ("missing", "does not exist|no such file.*\n.*is there a repo", "there is no repository at this location"),
)
_DAMAGE: Final = re.compile(
    r"(?m)^.*(?:"
    r"pack \w+: (?:does not exist|unexpected file size)"
    r"|<(?:data|index)/\w+>.*(?:no such file|does not exist|invalid data returned|file is too short)"
    r"|verification failed|Unknown blob|not found in (?:the )?(?:index|repository)|repository contains errors"
    r").*"
)


class RepositoryDamaged(BackupFailed):
    """Files of the repository are lost or changed."""

    is_loss = True

    def __init__(self, finding: str) -> None:
        remedy = "see `A damaged repository` in the backup reference"
        super().__init__("other", f"the repository is damaged (restic: {finding.strip()[:200]}); {remedy}")


class _LockVanished(Exception):
    """restic has listed a lock that was released before it could read it."""


class Listed(msgspec.Struct):
    """A snapshot as restic lists it."""

    id: str
    time: datetime
    hostname: str = ""
    tags: list[str] | None = None

    def tag_values(self) -> dict[str, str]:
        return {name: value for name, _, value in (tag.partition("=") for tag in self.tags or ())}


class _JsonMessage(msgspec.Struct):
    message_type: str
    message: str = ""


class _Lock(msgspec.Struct):
    hostname: str = ""
    pid: int = 0


class _Stats(msgspec.Struct):
    total_size: int = 0
    total_file_count: int = 0


def classify(errors: str, status: int = 1) -> BackupFailed:
    """Return the failure that restic's exit status names, or else its fatal error, or else an earlier one."""
    lines = _error_lines(errors)
    fatal = list(itertools.dropwhile(lambda line: not line.startswith("Fatal: "), lines))
    for cause, _, text in _CAUSES:
        if cause == _CAUSE_OF_STATUS.get(status):
            return BackupFailed(cause, f"{text} (restic: {_shortened((fatal or lines)[0])})")
    failure = _match_cause(fatal)
    # An earlier error may explain what looks like damage.
    if failure is None or _DAMAGE.search(_without_names(lines)):
        failure = _match_cause(lines)
    return failure or BackupFailed("other", f"restic: {'; '.join(map(_shortened, lines[-3:]))}")


def _failure_of_retries(errors: IO[bytes], after_s: float) -> BackupFailed:
    """Return why a restic that had to be stopped did not finish."""
    reported = os.pread(errors.fileno(), 1 << 16, 0).decode(errors="replace")
    failure = classify(reported)
    if failure.cause != "other" or isinstance(failure, RepositoryDamaged):
        return failure
    if not reported:
        return BackupFailed("unreachable", f"no response from the repository in {after_s:.0f} s")
    last = _shortened(_error_lines(reported)[-1])
    return BackupFailed("unreachable", f"the repository has failed for {after_s:.0f} s (restic: {last})")


def _match_cause(lines: Sequence[str]) -> BackupFailed | None:
    """Return the first known cause that a line names, with that line."""
    searched = _without_names(lines)

    def line_of(found: re.Match[str]) -> str:
        return _shortened(lines[searched.count("\n", 0, found.start())])

    for cause, pattern, text in _CAUSES:
        # Damage is checked only here, because any cause earlier in the table would explain it.
        if cause == "missing" and (found := _DAMAGE.search(searched)):
            return RepositoryDamaged(line_of(found))
        if found := re.search(pattern, searched, re.IGNORECASE):
            return BackupFailed(cause, f"{text} (restic: {line_of(found)})")
    return None


def _without_names(lines: Sequence[str]) -> str:
    return "\n".join(_USERS_NAMES.sub("", line) for line in lines)


def _error_lines(errors: str) -> list[str]:
    """Return restic's own errors. If ssh could not log in, return its last line, which says why."""
    text = "\n".join(map(_as_text, errors.split("\n")))
    lines = [line for line in _STACK_FRAME.sub("", text).splitlines() if line.strip() and not _WARNING.match(line)]
    of_restic = [line for line in lines if not line.startswith(_SSH_OUTPUT)]
    of_ssh = [line.removeprefix(_SSH_OUTPUT) for line in lines if line.startswith(_SSH_OUTPUT)]
    if of_ssh and any(_SSH_FAILED in line for line in of_restic):
        return [f"{_SSH_FAILED}: {of_ssh[-1]}"]
    return of_restic or ["no message"]


def _as_text(line: str) -> str:
    """Return the text of a line, which may be JSON. Reports of unreadable files have none: restic skips those."""
    try:
        return msgspec.json.decode(line, type=_JsonMessage).message
    except msgspec.DecodeError:
        return line


def _shortened(line: str) -> str:
    """Cut out the middle of a long line. Go puts an error's cause last."""
    line = line.strip()
    return line if len(line) <= 200 else f"{line[:80]}...{line[-117:]}"


def literal_pattern(path: str) -> str:
    """Return the pattern of `--exclude` that matches just this path."""
    return re.sub(r"[\\*?\[]", r"\\\g<0>", path)


def tags_of(snapshot: SnapshotRecord, kind: str = BACKUP_TAG) -> list[str]:
    uid, gid, mode = snapshot.owner
    tags = [*volume_tags(snapshot.volume, kind), f"cluster={snapshot.cluster}", f"method={snapshot.method}"]
    tags += [f"service={snapshot.service}", f"owner={uid}:{gid}:{mode:o}", f"since={snapshot.since}"]
    tags += [f"volume-id={snapshot.volume_id}", f"generation={snapshot.generation}"]
    tags.append(f"sequence={snapshot.sequence}")
    if snapshot.origin:
        tags.append(f"origin={snapshot.origin}")
    if snapshot.earlier_origins:
        tags.append(f"earlier-origins={':'.join(map(str, snapshot.earlier_origins))}")
    if snapshot.gap_since:
        tags.append(f"gap-since={snapshot.gap_since}")
    if snapshot.size is not None:
        tags.append(f"size={snapshot.size}")
    if snapshot.mount is not None:
        # The JSON is quoted, because a comma would separate tags.
        tags.append(f"mount={quote(msgspec.json.encode(snapshot.mount))}")
    texts = {"release": snapshot.release, "set": snapshot.set_id, "logins": snapshot.logins, "login": snapshot.login}
    texts["copy-of"] = snapshot.copy_of or ""
    tags += [f"{name}={quote(text)}" for name, text in texts.items() if text]
    if snapshot.has_tables is not None:
        tags.append(f"tables={'yes' if snapshot.has_tables else 'no'}")
    if snapshot.spare:
        tags.append("spare")
    if snapshot.has_plain_files:
        tags.append("plain-files")
    return [*tags, "restored"] if snapshot.restored else tags


def volume_tags(key: str, kind: str = BACKUP_TAG) -> list[str]:
    project, _, name = key.partition("/")
    return [kind, f"project={project}", f"volume={name}"]


def record_of(listed: Listed) -> SnapshotRecord:
    """Return the snapshot that these tags describe. Raises KeyError or ValueError if manor did not make it."""
    tags = listed.tag_values()
    uid, gid, mode = tags["owner"].split(":")
    return SnapshotRecord(
        id=listed.id,
        time=int(listed.time.timestamp() * 1000),
        volume=f"{tags['project']}/{tags['volume']}",
        node=listed.hostname,
        cluster=tags["cluster"],
        method=tags["method"],
        service=tags["service"],
        owner=(int(uid), int(gid), int(mode, 8)),
        since=int(tags["since"]),
        restored="restored" in tags,
        spare="spare" in tags,
        volume_id=tags.get("volume-id", ""),
        generation=int(tags.get("generation", 0)),
        origin=int(tags.get("origin", 0)),
        earlier_origins=tuple(int(origin) for origin in tags.get("earlier-origins", "").split(":") if origin),
        sequence=int(tags.get("sequence", 0)),
        gap_since=int(tags.get("gap-since", 0)),
        size=int(tags["size"]) if "size" in tags else None,
        mount=_mount_of(tags.get("mount", "")),
        release=unquote(tags.get("release", "")),
        set_id=unquote(tags.get("set", "")),
        copy_of=unquote(tags.get("copy-of", "")) or msgspec.UNSET,
        has_plain_files="plain-files" in tags or msgspec.UNSET,
        logins=tags.get("logins", ""),
        login=unquote(tags.get("login", "")),
        has_tables=tags["tables"] == "yes" if "tables" in tags else None,
    )


def backups_among(snapshots: Sequence[Listed]) -> list[BackupSnapshot]:
    found = []
    for listed in snapshots:
        if BACKUP_TAG in (listed.tags or ()):
            with contextlib.suppress(KeyError, ValueError):
                found.append(record_of(listed).parse())
    return sorted(found, key=lambda snapshot: snapshot.time)


def _mount_of(tag: str) -> MountRecord | None:
    try:
        return msgspec.json.decode(unquote(tag), type=MountRecord)
    except msgspec.DecodeError:
        # The backup is usable without its mount record.
        return None


class Restic:
    """One repository. Methods raise BackupFailed."""

    def __init__(self, repository: Repository, directory: Path, lock_within_s: float = LOCK_WITHIN_S) -> None:
        """Keep the cache in `directory`, which must be private."""
        self._repository, self._directory, self._lock_within_s = repository, directory, lock_within_s

    def repository_id(self) -> str:
        return str(msgspec.json.decode(self.run(["cat", "config", "--no-lock"]))["id"])

    def tagged(self, *alternatives: str) -> list[Listed]:
        """Return the snapshots that have all the comma-separated tags of any alternative."""
        output = self.run(["snapshots", "--json", "--no-lock", *(f"--tag={tags}" for tags in alternatives)])
        return msgspec.json.decode(output, type=list[Listed] | None) or []

    def snapshots(self, key: str | None = None) -> list[BackupSnapshot]:
        """Return the scheduled and manual backups of one volume, or of all, by their recorded times."""
        return backups_among(self.tagged(",".join(volume_tags(key)) if key else BACKUP_TAG))

    def expired(self, key: str, cluster: str, keep: dict[str, int], pin: VolumePin | None = None) -> set[str]:
        """Return the snapshots of a volume that the policy does not keep; see `history.py`."""
        return history.expired(self.snapshots(key), cluster, pin, keep)

    def restored_size(self, id: str) -> int:
        """Return an estimate of the bytes on disk: on average, a file wastes half a block."""
        output = self.run(["stats", "--json", "--no-lock", "--mode=restore-size", id], within_s=TRANSFER_WITHIN_S)
        stats = msgspec.json.decode(output, type=_Stats)
        return stats.total_size + stats.total_file_count * _BLOCK_BYTES // 2

    def list_files(self, id: str, kind: type[_Line], visit: Callable[[_Line], None]) -> None:
        """Call `visit` with each line of `restic ls`. The first describes the snapshot itself."""

        def read(lines: IO[bytes]) -> None:
            for line in lines:
                # The last line is incomplete if restic was killed.
                if line.endswith(b"\n"):
                    visit(msgspec.json.decode(line, type=kind))

        self.run(["ls", "--json", "--no-lock", "--", id], within_s=TRANSFER_WITHIN_S, read=read)

    def locks(self, within_s: float = QUERY_WITHIN_S) -> set[str]:
        return set(self.run(["list", "locks", "--no-lock", "--quiet"], within_s=within_s).decode().split())

    def find_lock(self, pid: int, among: Collection[str], within_s: float = QUERY_WITHIN_S) -> str | None:
        """Return the one of these locks that a process of this node has created."""
        for id in among:
            try:
                output = self.run(["cat", "lock", "--no-lock", "--quiet", id], within_s=within_s)
            except BackupFailed:
                if id in self.locks(within_s):
                    raise
                # The lock was released in the meantime.
                continue
            with contextlib.suppress(msgspec.DecodeError):
                if msgspec.json.decode(output, type=_Lock) == _Lock(socket.gethostname(), pid):
                    return id
        return None

    def run_unlocking(
        self,
        words: Sequence[str],
        *,
        prepare: Callable[[], None] | None = None,
        stream: Callable[[IO[bytes]], None] | None = None,
    ) -> bytes:
        """Run a command that needs a lock: remove stale ones, and wait for those of other nodes."""
        deadline = None
        with self._noting_lock():
            while True:
                try:
                    # A command with a stream cannot be restarted, because its input would already be consumed.
                    if stream is not None:
                        return self.run(words, within_s=TRANSFER_WITHIN_S, prepare=prepare, stream=stream)
                    return self._run_restarting(words, TRANSFER_WITHIN_S, prepare)
                except BackupFailed as error:
                    if error.cause != "locked" or (deadline is not None and time.monotonic() > deadline):
                        raise
                time.sleep(0 if deadline is None else 2)
                deadline = deadline or time.monotonic() + self._lock_within_s
                self._run_restarting(_UNLOCK)

    def _run_restarting(
        self, words: Sequence[str], within_s: float = QUERY_WITHIN_S, prepare: Callable[[], None] | None = None
    ) -> bytes:
        """Run a command, and start it again if another releases a lock that it is about to read.

        Before 0.17, restic goes on trying to read that lock for 45 s.
        """
        for _ in range(_RESTARTS_MAX):
            with contextlib.suppress(_LockVanished):
                return self.run(words, within_s=within_s, prepare=prepare, is_restartable=True)
            # The aborted command may have left a lock of its own.
            if words != _UNLOCK:
                self._run_restarting(_UNLOCK)
        return self.run(words, within_s=within_s, prepare=prepare)

    @contextlib.contextmanager
    def _noting_lock(self) -> Iterator[None]:
        """Hold a note during a command that locks the repository. It stays unless the command succeeds."""
        note = self._directory / f"{_LOCK_NOTE}{secrets.token_hex(8)}"
        with contextlib.ExitStack() as held:
            # The command runs without the note if the disk is full.
            with contextlib.suppress(OSError):
                note.mkdir()
                held.enter_context(locked_directory(note))
            yield
            remove_tree(note)

    def abandoned_notes(self) -> list[Path]:
        """Return the notes of this node's commands that were killed or have failed, and so may have left a lock."""
        abandoned = []
        for note in self._directory.glob(f"{_LOCK_NOTE}*"):
            with contextlib.suppress(OSError), locked_directory(note, fcntl.LOCK_EX | fcntl.LOCK_NB):
                abandoned.append(note)
        return abandoned

    def remove_abandoned_locks(self) -> None:
        """Remove the locks of this node's ended commands. Other nodes take them for live ones for 30 minutes."""
        notes = self.abandoned_notes()
        self._run_restarting(_UNLOCK)
        for note in notes:
            remove_tree(note)

    def run(
        self,
        words: Sequence[str],
        *,
        within_s: float = QUERY_WITHIN_S,
        prepare: Callable[[], None] | None = None,
        stream: Callable[[IO[bytes]], None] | None = None,
        discards_output: bool = False,
        read: Callable[[IO[bytes]], None] | None = None,
        is_restartable: bool = False,
    ) -> bytes:
        """Return restic's output, unless `read` takes it.

        `prepare` runs in the child process, and `stream` writes its input. `is_restartable` is for `_run_restarting`.
        """

        def before_exec() -> None:
            set_parent_death_signal(signal.SIGKILL)
            os.nice(10)
            Path("/proc/self/oom_score_adj").write_text("1000")
            if prepare is not None:
                prepare()

        reader, writer = os.pipe()
        with (
            open(reader, "rb") as source,
            open(writer, "wb", buffering=0) as sink,
            self._command() as (command, environment),
            open(os.devnull, "r+b") if discards_output else tempfile.TemporaryFile(dir=self._directory) as output,
            tempfile.TemporaryFile(dir=self._directory) as errors,
            subprocess.Popen(
                [*command, *words],
                stdin=source,
                stdout=output if read is None else subprocess.PIPE,
                stderr=errors,
                env=environment,
                preexec_fn=before_exec,
            ) as child,
        ):
            source.close()
            try:
                if stream is not None:
                    _write_input(child, stream, sink)
                sink.close()
                if read is not None:
                    _read_output(child, read, within_s)
                if is_restartable:
                    _wait_unless_lock_vanishes(child, errors, within_s)
                child.wait(within_s)
            except subprocess.TimeoutExpired:
                # Since version 0.17, restic retries most errors for 15 minutes.
                raise _failure_of_retries(errors, within_s) from None
            finally:
                # restic is killed before its input is closed, or it would store a partial dump.
                child.kill()
            output.seek(0)
            errors.seek(0)
            text = errors.read().decode(errors="replace")
            if child.returncode < 0:
                raise BackupFailed("killed", f"restic was killed by signal {-child.returncode}")
            if child.returncode == 0 or (child.returncode == SOME_FILES_UNREAD and words[0] == "backup"):
                return output.read() + (text.encode() if child.returncode else b"")
            raise classify(text, child.returncode)

    @contextlib.contextmanager
    def _command(self) -> Iterator[tuple[list[str], dict[str, str]]]:
        repository = self._repository
        if (program := shutil.which("restic")) is None:
            raise BackupFailed("no_restic", "restic is not installed; run `manor setup`")
        # Without keys, restic would ask the cloud's metadata service for some.
        if repository.location.startswith("s3:") and not all(map(repository.environment.get, S3_KEYS)):
            raise BackupFailed("credentials", f"an S3 repository needs {' and '.join(S3_KEYS)}")
        command = [program, f"--cache-dir={self._directory / 'cache'}"]
        with tempfile.TemporaryDirectory(dir=self._directory) as private:
            if repository.location.startswith("sftp:"):
                command += ["-o", f"sftp.command={_ssh_command(repository, Path(private))}"]
            yield (
                command,
                {
                    **repository.environment,
                    "PATH": os.defpath,
                    "TMPDIR": private,
                    "GOGC": "50",
                    # restic reads `--time` in this time zone.
                    "TZ": "UTC",
                    "RESTIC_REPOSITORY": repository.location,
                    "RESTIC_PASSWORD": repository.key,
                },
            )


def _wait_unless_lock_vanishes(child: subprocess.Popen[bytes], errors: IO[bytes], within_s: float) -> None:
    """Wait for restic to exit. Raises _LockVanished, TimeoutExpired."""
    deadline = time.monotonic() + within_s
    while child.poll() is None:
        if _VANISHED_LOCK.search(os.pread(errors.fileno(), _BLOCK_BYTES, 0)):
            raise _LockVanished
        if time.monotonic() > deadline:
            raise subprocess.TimeoutExpired(child.args, within_s)
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(_WATCH_EVERY_S)


def _write_input(child: subprocess.Popen[bytes], stream: Callable[[IO[bytes]], None], sink: IO[bytes]) -> None:
    """Write restic's input. If restic has exited, its error is the cause of the writer's."""
    try:
        stream(sink)
    except Exception:
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(1)
        if not child.returncode:
            raise


def _read_output(child: subprocess.Popen[bytes], read: Callable[[IO[bytes]], None], within_s: float) -> None:
    assert child.stdout is not None
    killer = threading.Timer(within_s, child.kill)
    killer.start()
    try:
        read(child.stdout)
    finally:
        killer.cancel()
        killer.join()


def _ssh_command(repository: Repository, private: Path) -> str:
    login, port = sftp_destination(repository.location)
    for name, text in (("key", repository.ssh_key), ("known_hosts", repository.known_hosts)):
        (private / name).touch(0o600)
        (private / name).write_text(text.strip() + "\n")
    options = ["BatchMode=yes", "IdentitiesOnly=yes", "ConnectTimeout=30", "ServerAliveInterval=30"]
    options += ["StrictHostKeyChecking=yes", f"UserKnownHostsFile={private / 'known_hosts'}"]
    words = ["ssh", "-F", "/dev/null", "-i", str(private / "key"), "-p", port, *(f"-o{option}" for option in options)]
    return shlex.join([*words, login, "-s", "sftp"])
