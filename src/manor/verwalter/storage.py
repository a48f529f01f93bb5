"""Persistent state in `/var/lib/verwalter`, written atomically.

A corrupt file never stops the daemon: a corrupt schedule is renamed and the newest readable one in `schedules/` is
used; other files are treated as missing, with a warning.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
import zstandard

from manor.config.errors import ManorError
from manor.host.kernel.clock import newest_first
from manor.host.kernel.files import UNFINISHED, exists, write_whole
from manor.model.schedule import BadSchedule, Envelope, decode, encode

# For 10,000 members, election.json has 1 MiB, and deployed.json has less.
STATE_BYTES_MAX: Final = 16 * 1024 * 1024
SCHEDULES_KEPT: Final = 100
# The last schedule of each day is kept for this many days.
DAYS_KEPT: Final = 30
DAY_MS: Final = 86_400_000

T = TypeVar("T")


class StorageError(ManorError):
    """The state directory cannot be written."""


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A peer once listed by cantal: it counts in the majority until it is forgotten."""

    id: str
    hostname: str = ""
    name: str = ""
    address: str | None = None
    # The time is in ms since 1970.
    last_heard: int = 0


class ElectionState(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `election.json`: the epoch, this node's vote, and the members."""

    epoch: int = 0
    voted_for: str | None = None
    members: tuple[Member, ...] = ()


class Deployed(msgspec.Struct, frozen=True, kw_only=True):
    """How a role was last rendered here; one entry of `deployed.json`."""

    # This is a hash of everything that the rendering could see.
    inputs: str
    # This is a hash of the rendered output. An empty one forces the commands to run.
    text: str = ""
    # These are the templates' lookups in the rest of the schedule.
    asked: tuple[str, ...] = ()
    ok: bool = False
    deployment: str = ""
    # The time is in ms since 1970.
    at: int = 0
    error: str | None = None
    # This counts consecutive failures.
    failures: int = 0
    # This is true if the last rendering was meant to remove the role, and failed.
    removing: bool = False
    # The boot id is stored, because files rendered into /run do not survive a reboot.
    boot: str = ""
    # The role's variables are kept for rendering its removal from this node.
    variables: dict[str, Any] = {}
    template: str = ""
    # After a failure or interruption, `!Condition` compares its directories with these baselines.
    baselines: dict[str, str] = {}


class JobRun(msgspec.Struct, frozen=True, kw_only=True):
    """A job started on this node: one entry of `jobs.json`. If it has no end, it was interrupted."""

    # The status later becomes `done`, `failed` or `unknown`.
    status: str = "running"
    exit: int | None = None
    last_line: str = ""
    started: int = 0
    ended: int | None = None
    # The deadline is stored for a job in a container, which outlives the daemon.
    deadline: int | None = None
    # A manual job is one that `manor run` starts.
    is_manual: bool = False


class Storage:
    """The state directory of one daemon."""

    def __init__(self, directory: Path, schedule_bytes_max: int = 32 * 1024 * 1024) -> None:
        self.directory = directory
        self._schedule_bytes_max = schedule_bytes_max
        self._kept = directory / "schedules"

    def prepare(self) -> None:
        """Make the directories, and remove what a killed daemon was writing. Raises StorageError."""
        try:
            for name in ("schedules", "history", "used-images", "delivery"):
                (self.directory / name).mkdir(mode=0o755, parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(f"{error.filename or self.directory}: {error.strerror}") from error
        # The disk may be read-only.
        with contextlib.suppress(OSError):
            for name in (".", "schedules", "history", "used-images", "delivery/coming"):
                for path in (self.directory / name).glob(f"{UNFINISHED}*"):
                    path.unlink()

    def read_election(self) -> tuple[ElectionState, str | None]:
        """Return the stored state, or an empty one and the reason why it is unreadable."""
        return self._read("election.json", ElectionState, ElectionState())

    def write_election(self, state: ElectionState) -> None:
        """Write the state durably, so that a vote may be sent afterwards. Raises StorageError."""
        self._write("election.json", msgspec.json.encode(state), durable=True)

    def read_deployed(self) -> tuple[dict[str, Deployed], str | None]:
        return self._read("deployed.json", dict[str, Deployed], {})

    def write_deployed(self, roles: dict[str, Deployed]) -> None:
        self._write("deployed.json", msgspec.json.encode(dict(sorted(roles.items()))))

    def read_jobs(self) -> tuple[dict[str, JobRun], str | None]:
        return self._read("jobs.json", dict[str, JobRun], {})

    def write_jobs(self, jobs: dict[str, JobRun]) -> None:
        """Write the jobs durably, so that none is started twice."""
        self._write("jobs.json", msgspec.json.encode(jobs), durable=True)

    def read_schedule(self) -> tuple[Envelope | None, str | None]:
        """Return the last stable schedule, and any problem in reading it.

        A corrupt file is put aside, and the newest readable schedule of the history is used.
        """
        file = self.directory / "schedule.json"
        try:
            return decode(file.read_bytes(), source=str(file), bytes_max=self._schedule_bytes_max), None
        except FileNotFoundError:
            return None, None
        except OSError as error:
            return self._newest_kept(), f"{file}: {error.strerror}"
        except BadSchedule as error:
            aside = file.with_name(f"schedule.json.bad-{int(time.time())}")
            # If the rename fails, the next schedule overwrites the file.
            with contextlib.suppress(OSError):
                file.rename(aside)
            return self._newest_kept(), f"{error}; put aside as {aside.name}"

    def write_schedule(self, envelope: Envelope) -> None:
        """Store a schedule as the last stable one and in the history. See also `sync_schedule`."""
        text = encode(envelope)
        self._write("schedule.json", text)
        name = f"schedules/{_kept_name(envelope)}"
        self._write(name, zstandard.compress(text, 1))
        for path in _superfluous(newest_first(self._kept.glob("*.zst"))):
            path.unlink(missing_ok=True)

    def sync_schedule(self, envelope: Envelope) -> None:
        """Make a written schedule survive a power loss. Blocks for as long as the disk needs. Raises OSError."""
        kept = self._kept / _kept_name(envelope)
        # The copy may have been deleted, or pruned at once because the clock was set back.
        if not exists(kept):
            write_whole(kept, zstandard.compress(encode(envelope), 1), mode=0o600)
        for path in (kept, self.directory / "schedule.json", self._kept, self.directory):
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def kept(self) -> list[tuple[str, int]]:
        """Return the hash and timestamp of each stored schedule, newest first."""
        names = [path.name.removesuffix(".zst") for path in newest_first(self._kept.glob("*.zst"))]
        return [(hash, int(timestamp)) for timestamp, _, hash in (name.partition("-") for name in names)]

    def kept_schedule(self, prefix: str) -> Envelope | None:
        """Return the newest stored schedule with this hash prefix."""
        for path in newest_first(self._kept.glob("*.zst")):
            if path.name.partition("-")[2].startswith(prefix):
                with contextlib.suppress(OSError, BadSchedule, zstandard.ZstdError):
                    return self._unpacked(path)
        return None

    def _newest_kept(self) -> Envelope | None:
        return self.kept_schedule("")

    def _unpacked(self, path: Path) -> Envelope:
        reader = zstandard.ZstdDecompressor().stream_reader(path.read_bytes())
        text = reader.read(self._schedule_bytes_max + 1)
        return decode(text, source=str(path), bytes_max=self._schedule_bytes_max)

    def _write(self, name: str, content: bytes, *, durable: bool = False) -> None:
        path = self.directory / name
        try:
            write_whole(path, content, mode=0o600, durable=durable)
        except OSError as error:
            raise StorageError(f"{path}: {error.strerror}") from error

    def _read(self, name: str, into: type[T], absent: T) -> tuple[T, str | None]:
        path = self.directory / name
        try:
            with path.open("rb") as file:
                return msgspec.json.decode(file.read(STATE_BYTES_MAX), type=into), None
        except FileNotFoundError:
            return absent, None
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            return absent, f"{path}: {error}; treated as absent"


def _kept_name(envelope: Envelope) -> str:
    return f"{envelope.timestamp:013d}-{envelope.hash}.zst"


def _superfluous(newest_first: Iterable[Path]) -> list[Path]:
    """Return the stored schedules to delete.

    Beyond the newest hundred only the last one of each of thirty days stays.
    """
    days: set[int] = set()
    gone = []
    for number, path in enumerate(newest_first):
        day = int(path.name.partition("-")[0]) // DAY_MS
        if number >= SCHEDULES_KEPT and (day in days or len(days) >= DAYS_KEPT):
            gone.append(path)
        days.add(day)
    return gone
