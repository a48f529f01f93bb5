"""Let a deployment do without vagga while nothing has changed that vagga would look at.

After a build, vagga looks its images up once more, as a new process would, and records the state of all that this
touches. No list of inputs is kept by hand: `ProjectFiles` and the project's loader report what they examine, and an
audit hook sees every other file that is opened or listed. A lookup that starts a program or connects gets no stamp.
The caller's part, its arguments and whole environment, is a digest that it passes with `--stamp`.

Stamps are stored in the user's cache, one for each project. Every deployment imports this module at its start.
"""

from __future__ import annotations

import contextlib
import hashlib
import marshal
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from manor.vagga.inputs.build_credentials import VARIABLE
from manor.vagga.warm_start import plan_cache

if TYPE_CHECKING:
    from manor.vagga.warm_start.plan_cache import State

# A file that changed within the last tick of the kernel's clock, 10 ms at most, could change again with the same time.
_TICK_NS: Final = 25_000_000
_READS: Final = ("open", "os.listdir", "os.scandir")
_LEAVES_PROCESS: Final = ("subprocess.", "socket.", "os.exec", "os.fork", "os.posix_spawn", "os.system")


class _Stamp(NamedTuple):
    """`contents` has the files of /proc, whose states tell nothing. `used` are those that mark an image's last use."""

    request: str
    states: tuple[tuple[str, State], ...]
    contents: dict[str, bytes]
    used: list[str]

    def is_unchanged(self) -> bool:
        return plan_cache.unchanged(self.states) and self.contents == _read_all(list(self.contents))


def describe_request(arguments: Sequence[str]) -> str:
    """Return the value of `--stamp` for a call of vagga with this process's environment."""
    return f"{_describe_caller()}-{_digest(list(arguments), os.environ.get(VARIABLE))}"


def _describe_caller() -> str:
    """The credentials are left out, because a deployment exports them only after it has started."""
    variables = sorted(pair for pair in os.environ.items() if pair[0] != VARIABLE)
    return _digest(plan_cache.caller_fingerprint(""), sys.executable, os.getgroups(), variables)


def use_stamp(root: Path, request: str) -> bool:
    """Return whether vagga would find all images of this request up to date. If so, record their use as it would."""
    with contextlib.suppress(OSError):
        file = _stamp_file(root)
        stamp = _load(file)
        if stamp.request == request and stamp.is_unchanged():
            for path in (file, *stamp.used):
                os.utime(path)
            return True
    return False


def is_probably_current() -> bool:
    """Guess the result of `use_stamp` for the working directory, before its Compose file is compiled."""
    with contextlib.suppress(OSError):
        here = Path.cwd()
        root = next((root for root in (here, *here.parents) if os.path.exists(_stamp_file(root))), here)
        stamp = _load(file := _stamp_file(root))
        used_ns = os.stat(file).st_mtime_ns
        configs = (entry for directory in {here, root} for entry in os.scandir(directory) if entry.is_file())
        is_edited = max((entry.stat().st_ctime_ns for entry in configs), default=0) > used_ns
        return not is_edited and stamp.request.startswith(_describe_caller()) and stamp.is_unchanged()
    return False


def write_stamp(root: Path, request: str, look_up: Callable[[], Mapping[str, State] | None]) -> None:
    """Record what `look_up` reads. It returns the paths that it has examined, or None unless the images are current."""
    events: list[tuple[str, Any]] = []
    is_recording = True

    def record(event: str, arguments: tuple[Any, ...]) -> None:
        if is_recording and (event in (*_READS, "os.utime") or event.startswith(_LEAVES_PROCESS)):
            events.append((event, arguments[0] if arguments else None))

    time.sleep(_TICK_NS / 1e9)  # the build has just changed the store
    began_ns = time.time_ns()
    sys.addaudithook(record)
    try:
        examined = look_up()
    finally:
        is_recording = False
    if examined is None or any(event.startswith(_LEAVES_PROCESS) for event, _ in events):
        return
    paths = [(event, os.path.abspath(os.fsdecode(path or "."))) for event, path in events if not isinstance(path, int)]
    used = {path for event, path in paths if event == "os.utime"}
    read = {path for _, path in paths} - used - examined.keys()
    generated = [path for path in read if path.startswith("/proc/")]
    read = read.difference(generated).union(plan_cache.ALWAYS)
    read |= set(map(os.path.realpath, read))
    read |= {file for module in list(sys.modules.values()) if (file := vars(module).get("__file__"))}
    states = {**{path: plan_cache.state(path) for path in read}, **examined}
    if all(_is_settled(state, began_ns) for state in states.values()):
        with contextlib.suppress(OSError):
            stamp = _Stamp(request, tuple(states.items()), _read_all(generated), sorted(used))
            plan_cache.save_in_cache(_stamp_file(root), marshal.dumps(tuple(stamp)))


def _is_settled(state: State, at_ns: int) -> bool:
    """Return whether any later change would show. A time in whole seconds may be all that its file system has."""
    if state is None:
        return True
    changed_ns = state[-1]
    return changed_ns + (_TICK_NS if changed_ns % 10**9 else plan_cache.SETTLED_NS) <= at_ns


def _stamp_file(root: Path) -> str:
    if (cache := plan_cache.cache_directory()) is None:
        raise FileNotFoundError
    return f"{cache}/stamps/{_digest(os.path.realpath(root))}"


def _load(file: str) -> _Stamp:
    """Raises OSError, also for a damaged file."""
    try:
        return _Stamp(*marshal.loads(Path(file).read_bytes()))
    except (ValueError, EOFError, TypeError) as error:
        raise OSError(file) from error


def _read_all(paths: Sequence[str]) -> dict[str, bytes]:
    return {path: Path(path).read_bytes() for path in paths}


def _digest(*values: object) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:32]
