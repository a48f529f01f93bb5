"""Scheduler engines (Lua, Python, `roles.yaml`): each turns source files into a function from input to result.

To add one, write a module with `load`, add a row to `ENGINES`, and test that the same policy gives the same schedule.
"""

from __future__ import annotations

import hashlib
import importlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.config.errors import ManorError

SOURCES_BYTES_MAX: Final = 32 * 1024 * 1024
LOG_BYTES_MAX: Final = 1024 * 1024


class SchedulerLoadFailed(ManorError):
    """A scheduler could not be loaded. The one that worked before stays in use."""

    exit_status = 7


class SchedulerFailed(ManorError):
    """A run of the scheduler failed, so its round gives no schedule."""

    exit_status = 7

    def __init__(self, error: str, log: str = "") -> None:
        super().__init__(error)
        self.log = log  # the scheduler's output before the failure


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a run. `reasons` is set only on request, by engines that support it."""

    schedule: dict[str, Any]
    log: str = ""
    answers: dict[str, Any] = {}
    reasons: dict[str, Any] = {}


Run = Callable[[dict[str, Any], bool], Result]  # input, whether to note down reasons


class Sources(msgspec.Struct, frozen=True, kw_only=True):
    """All files of a scheduler's directory, so that a decision can be replayed when they are long gone."""

    directory: str  # for messages
    files: dict[str, bytes]

    @property
    def hash(self) -> str:
        digest = hashlib.sha256()
        for name, content in sorted(self.files.items()):
            digest.update(b"%d %d " % (len(name.encode(errors="replace")), len(content)))
            digest.update(name.encode(errors="replace") + content)
        return digest.hexdigest()


@dataclass(frozen=True, slots=True)
class Engine:
    """A kind of scheduler, recognised by its main file.

    `module` has a function `load(sources) -> Run`, imported when it is needed.
    """

    name: str
    file: str
    module: str


ENGINES: Final = (  # the first engine whose file exists is used
    Engine("lua", "main.lua", "manor.verwalter.scheduler.lua_engine"),
    Engine("python", "main.py", "manor.verwalter.scheduler.python_engine"),
    Engine("roles", "roles.yaml", "manor.verwalter.scheduler.roles.round"),
)


# Runs where `roles-from-releases` is on and there is no scheduler directory.
BUILT_IN: Final = Sources(directory="built-in", files={"roles.yaml": b"schema: 1\nroles: {}\n"})


def read_sources(directory: Path) -> Sources:
    """Read the files of a scheduler's directory.

    Raises SchedulerLoadFailed if the sources are missing, unreadable or too large.
    """
    files: dict[str, bytes] = {}
    left = SOURCES_BYTES_MAX
    try:
        if not directory.is_dir():
            raise SchedulerLoadFailed(f"cannot load {directory}: no such directory")
        for path in sorted(directory.rglob("*")):
            name = str(path.relative_to(directory))
            if (
                not name.isprintable()
                or not path.is_file()
                or name.endswith(("~", ".pyc"))
                or any(part[0] in ".#" for part in name.split("/"))
            ):
                continue
            content = path.read_bytes()
            left -= len(content)
            if left < 0:
                raise SchedulerLoadFailed(f"cannot load {directory}: more than {SOURCES_BYTES_MAX >> 20} MiB of files")
            files[name] = content
    except OSError as error:
        raise SchedulerLoadFailed(f"cannot load {error.filename}: {error.strerror}") from error
    return Sources(directory=str(directory), files=files)


def engine_of(sources: Sources) -> tuple[Engine, tuple[str, ...]]:
    """Return the engine that decides, and a warning for each file of another one. Raises SchedulerLoadFailed."""
    found = [engine for engine in ENGINES if engine.file in sources.files]
    if not found:
        names = ", ".join(f"`{engine.file}`" for engine in ENGINES)
        raise SchedulerLoadFailed(f"cannot load {sources.directory}: no scheduler here; expected one of {names}")
    warnings = (f"{sources.directory}: `{other.file}` is ignored, `{found[0].file}` decides" for other in found[1:])
    return found[0], tuple(warnings)


def load(sources: Sources) -> Run:
    """Load a scheduler. Raises SchedulerLoadFailed, with one line per problem.

    Loading runs its code, so outside the worker process load only sources that administrators trust.
    """
    engine, _ = engine_of(sources)
    try:
        run: Run = importlib.import_module(engine.module).load(sources)
    except SchedulerLoadFailed:
        raise
    except ManorError as error:
        raise SchedulerLoadFailed(f"cannot load {sources.directory}: {str(error).strip()}") from error
    return run


def checked(schedule: Any, log: Any = "", answers: Any = None) -> Result:
    """Validate a custom scheduler's return values. Raises SchedulerFailed."""
    if schedule is None:
        raise SchedulerFailed("scheduler returned nothing")
    if not isinstance(schedule, dict):
        raise SchedulerFailed(f"scheduler returned a {type(schedule).__name__}; expected an object")
    if not isinstance(log, str):
        raise SchedulerFailed("scheduler returned a log that is not a string")
    if answers is not None and not isinstance(answers, Mapping) and answers != []:
        raise SchedulerFailed("scheduler returned answers that are not an object")
    for name, value in (("schedule", schedule), ("answers", answers)):
        if (path := _find_non_finite(value)) is not None:
            raise SchedulerFailed(f"scheduler returned NaN or infinity at `{name}{path}`; JSON has no such number", log)
    return Result(schedule=schedule, log=log, answers={str(key): value for key, value in dict(answers or {}).items()})


def _find_non_finite(value: object) -> str | None:
    """Return the path of the first NaN or infinity, which the JSON encoder would silently turn into `null`."""
    if isinstance(value, float):
        return None if math.isfinite(value) else ""
    if isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if not isinstance(item, str) and (path := _find_non_finite(item)) is not None:
                return f".{key}{path}"
    return None


class Log:
    """A scheduler's captured output, limited in size."""

    def __init__(self) -> None:
        self._pieces: list[str] = []
        self._left = LOG_BYTES_MAX

    def write(self, text: str) -> int:
        """Append text up to the limit, with a file's interface, so that `print` can write here."""
        kept = text[: max(0, self._left)]
        self._left -= len(text)
        if kept:
            self._pieces.append(kept)
        return len(text)

    def flush(self) -> None:
        pass

    def __str__(self) -> str:
        return "".join(self._pieces)
