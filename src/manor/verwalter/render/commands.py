"""The commands of `*.render.yaml`. To add one, write a struct and name it in `PlainCommand`.

Each has `texts()`, its strings with `{{ NAME }}` references; `refusal()`, which checks the node's allowlists before
anything runs; and `execute()`.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import pwd
import re
import signal
import stat
import subprocess
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar, Final, TypeAlias

import msgspec

from manor.config.units import Check, Length, Mode
from manor.host.kernel import pidfds
from manor.host.kernel.files import UNFINISHED, sync_directory, write_whole
from manor.host.lithos_files.switch_request import SwitchRequest, request_switch
from manor.verwalter.render.errors import CommandFailed
from manor.verwalter.render.limits import Limits

CHILD_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SUDO: Final = ("/usr/bin/sudo", "-n")
# This limits the size of a directory that a condition watches.
WATCHED_BYTES_MAX: Final = 1 << 30
# poll(2) does not accept a timeout of many days.
POLL_S_MAX: Final = 86_400.0
# An error quotes at most this many lines and bytes of the failed program's output.
LAST_WORDS: Final = 4
LAST_WORDS_BYTES: Final = 1_000

_REFERENCE: Final = re.compile(r"\{\{\s*(.*?)\s*\}\}", re.DOTALL)


class UnknownName(Exception):
    """A `{{ NAME }}` in a command names nothing that is defined."""


def expand(text: str, names: Mapping[str, str]) -> str:
    """Replace every `{{ NAME }}`. Not a template language: a name or nothing. Raises UnknownName."""

    def value(match: re.Match[str]) -> str:
        if match[1] not in names:
            known = ", ".join(f"`{name}`" for name in sorted(names))
            raise UnknownName(f"`{match[0]}` is unknown; known are {known}")
        return names[match[1]]

    return _REFERENCE.sub(value, text)


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """One render file being executed.

    Attributes:
        names: what `{{ NAME }}` may stand for.
        directory: of the render file; working directory of the commands.
        output: descriptor for what is said and for the output of children.
        before: signatures of the watched directories from before the first command. `!Condition` updates them once
            its commands have succeeded.
    """

    role: str
    deployment: str
    names: Mapping[str, str]
    directory: Path
    dry_run: bool
    output: int
    timeout_s: float
    limits: Limits
    before: dict[str, str]

    def say(self, text: str) -> None:
        os.write(self.output, text.encode(errors="backslashreplace") + b"\n")

    def announce(self, name: str, text: object) -> None:
        self.say(f"{'(dry run) ' if self.dry_run else ''}{name} {text}")

    def run(self, argv: Sequence[str], *, as_root: bool = False) -> None:
        """Run a program to its end. Raises CommandFailed: not startable, status, signal or time."""
        if self.dry_run:
            return
        user, files = self.limits.run_as, {path for name, path in self.names.items() if name.startswith("files.")}
        # Rendered files are shown without their directory, which differs at each attempt.
        shown = " ".join(os.path.basename(word) if word in files else word for word in argv)
        before = os.fstat(self.output).st_size
        account = pwd.getpwnam(user) if user is not None and not as_root and os.geteuid() == 0 else None
        environment = {
            "PATH": CHILD_PATH,
            "LANG": "C.UTF-8",
            "HOME": account.pw_dir if account is not None else os.environ.get("HOME", "/"),
            "VERWALTER_ROLE": self.role,
            "VERWALTER_DEPLOYMENT_ID": self.deployment,
        }
        process = None
        try:
            with _sigterm_deferred():
                process = subprocess.Popen(
                    argv,
                    stdin=subprocess.DEVNULL,
                    stdout=self.output,
                    stderr=self.output,
                    cwd=self.directory,
                    env=environment,
                    # A process group of its own lets the program be killed together with its children.
                    process_group=0,
                    user=account.pw_uid if account is not None else None,
                    group=account.pw_gid if account is not None else None,
                    extra_groups=os.getgrouplist(account.pw_name, account.pw_gid) if account is not None else None,
                )
            status = _wait(process, self.timeout_s)
        except (OSError, ValueError) as error:
            raise CommandFailed(f"`{shown}`: {getattr(error, 'strerror', None) or error}") from error
        except subprocess.TimeoutExpired as error:
            raise CommandFailed(f"`{shown}`: still running after {self.timeout_s:g} s, killed") from error
        finally:
            # The program still runs if it timed out, or if this process is being terminated.
            if process is not None and process.returncode is None:
                _kill(process)
        if status != 0:
            how = f"killed by signal {-status}" if status < 0 else f"exit status {status}"
            raise CommandFailed(f"`{shown}`: {how}{self._last_output(before)}")

    def _last_output(self, before: int) -> str:
        """Return the last lines that the command wrote to the log after offset `before`, for the error message."""
        try:
            begin = max(before, os.fstat(self.output).st_size - LAST_WORDS_BYTES)
            text = os.pread(self.output, LAST_WORDS_BYTES, begin).decode(errors="replace")
        except OSError:
            # The output is a pipe, or was opened for writing only.
            return ""
        lines = [line.strip() for line in text.splitlines() if line.strip()]
        return "".join(f"; {line}" for line in lines[-LAST_WORDS:])


@contextlib.contextmanager
def _sigterm_deferred() -> Iterator[None]:
    """Hold back SIGTERM until the block ends.

    SIGTERM raises an exception, which inside Popen would orphan the child. A signal mask would be inherited.
    """
    # Only the main thread runs signal handlers.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received = []
    handler = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
        if received:
            signal.raise_signal(signal.SIGTERM)


def _wait(process: subprocess.Popen[bytes], timeout_s: float) -> int:
    """Wait for the process and return its exit status.

    `Popen.wait` with a timeout polls, and notices the exit up to 50 ms late.
    """
    pidfd = pidfds.open_pidfd(process.pid)
    try:
        return process.wait(
            None if pidfds.wait_readable(pidfd, min(timeout_s, POLL_S_MAX)) else max(0, timeout_s - POLL_S_MAX)
        )
    finally:
        os.close(pidfd)


def _kill(process: subprocess.Popen[bytes]) -> None:
    # The processes may be gone, or may run as root through sudo.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(5.0)


class _Command(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of most commands."""

    def texts(self) -> Iterable[str]:
        """Return every string that will be expanded."""
        raise NotImplementedError

    def directories(self) -> Iterable[str]:
        """Return the directories to snapshot before the first command, unexpanded."""
        return ()

    def refusal(self, names: Mapping[str, str], limits: Limits) -> str | None:
        """Return why this node forbids the command. Called before any command runs, with all names defined."""
        raise NotImplementedError

    def execute(self, task: Task) -> None:
        """Log the command and, unless this is a dry run, execute it. Raises CommandFailed."""
        raise NotImplementedError

    def _check_again(self, task: Task) -> None:
        """Raise CommandFailed if the command is forbidden now.

        An earlier command may have created a symlink since the check that precedes all commands.
        """
        if refusal := self.refusal(task.names, task.limits):
            raise CommandFailed(refusal)


class _Program(_Command, frozen=True, kw_only=True):
    """The base class of commands that run a program."""

    content: ClassVar[str] = "argv"
    argv: Annotated[tuple[str, ...], Length(1)]

    def texts(self) -> Iterable[str]:
        return self.argv

    def refusal(self, names: Mapping[str, str], limits: Limits) -> str | None:
        return limits.command_refusal(expand(self.argv[0], names))


class Cmd(_Program, frozen=True, kw_only=True, tag="Cmd"):
    """`!Cmd [PROGRAM, ARGUMENT...]`: run a program, without sudo."""

    def execute(self, task: Task) -> None:
        argv = [expand(text, task.names) for text in self.argv]
        task.announce("Cmd", argv)
        task.run(argv)


class RootCommand(_Program, frozen=True, kw_only=True, tag="RootCommand"):
    """`!RootCommand [PROGRAM, ARGUMENT...]`: run a program as root, through sudo if necessary."""

    def execute(self, task: Task) -> None:
        argv = [expand(text, task.names) for text in self.argv]
        task.announce("RootCommand", argv)
        if not _switch_in_master(argv, task):
            task.run(argv if os.geteuid() == 0 else [*SUDO, *argv], as_root=True)


def _switch_in_master(argv: Sequence[str], task: Task) -> bool:
    """Leave a plain `lithos_switch` to the running lithos. Return whether that has installed the file."""
    match argv:
        case ["lithos_switch", sandbox, file, *options] if options in ([], ["--keep-going"]) and not task.dry_run:
            request = SwitchRequest(sandbox, str(task.directory / file), keep_going=bool(options))
            warnings = request_switch(request, task.timeout_s)
            for line in warnings or ():
                task.say(line)
            return warnings is not None
    return False


class Sh(_Command, frozen=True, kw_only=True, tag="Sh"):
    """`!Sh TEXT`: run `sh -exc TEXT`."""

    content: ClassVar[str] = "text"
    text: str

    def texts(self) -> Iterable[str]:
        return (self.text,)

    def refusal(self, names: Mapping[str, str], limits: Limits) -> str | None:
        return limits.command_refusal("sh")

    def execute(self, task: Task) -> None:
        text = expand(self.text, task.names)
        task.announce("Sh", text)
        task.run(["/bin/sh", "-exc", text])


class Copy(_Command, frozen=True, kw_only=True, tag="Copy"):
    """`!Copy {src, dest, mode}`: copy a file. A reader of `dest` sees the old or the new file, never a mixture."""

    src: str
    dest: str
    mode: Mode = 0o644

    def texts(self) -> Iterable[str]:
        return (self.src, self.dest)

    def refusal(self, names: Mapping[str, str], limits: Limits) -> str | None:
        return limits.path_refusal(expand(self.dest, names))

    def execute(self, task: Task) -> None:
        source, dest = Path(expand(self.src, task.names)), Path(expand(self.dest, task.names))
        task.announce("Copy", f"{{src: {source}, dest: {dest}, mode: {self.mode:04o}}}")
        if task.dry_run:
            return
        self._check_again(task)
        with _as_command_failure(f"`!Copy` to {dest}"):
            content = source.read_bytes()
            if is_up_to_date(dest, content, self.mode):
                task.say("unchanged")
                return
            if dest.is_dir():
                raise IsADirectoryError(errno.EISDIR, "Is a directory; name the file in it")
            dest.parent.mkdir(parents=True, exist_ok=True)
            write_whole(dest, content, mode=self.mode, durable=True)


def _is_expression(text: str) -> str | None:
    try:
        re.compile(text)
    except re.error as error:
        return f"no regular expression: {error}"
    return None


class SplitText(_Command, frozen=True, kw_only=True, tag="SplitText"):
    """`!SplitText {section, validate, src, dest, mode}`: split a rendered file into several, all or nothing."""

    # This pattern matches in the line that begins a section, and its first group is the section's name.
    section: Annotated[str, Check(_is_expression)]
    validate: Annotated[str, Check(_is_expression)]
    src: str
    # In the last component of `dest`, `(*)` stands for the section's name.
    dest: str
    mode: Mode = 0o644

    def texts(self) -> Iterable[str]:
        return (self.src, self.dest)

    def refusal(self, names: Mapping[str, str], limits: Limits) -> str | None:
        dest = expand(self.dest, names)
        if dest.count("(*)") != 1 or "(*)" not in dest.rpartition("/")[2]:
            return f"`dest: {dest}` needs `(*)` once, in its last component: the place of the name"
        return limits.path_refusal(dest.replace("(*)", "x"))

    def execute(self, task: Task) -> None:
        source, dest = expand(self.src, task.names), expand(self.dest, task.names)
        task.announce("SplitText", f"{{src: {source}, dest: {dest}, mode: {self.mode:04o}}}")
        if task.dry_run:
            return
        self._check_again(task)
        with _as_command_failure(f"`!SplitText` to {dest}"):
            sections = dict(self._sections(Path(source).read_text()))
            folder, before, after = Path(dest).parent, *Path(dest).name.split("(*)")
            folder.mkdir(parents=True, exist_ok=True)
            wanted = {f"{before}{name}{after}": text.encode() for name, text in sections.items()}
            new = {name: text for name, text in wanted.items() if not is_up_to_date(folder / name, text, self.mode)}
            self._replace(folder, new)
            pattern = re.compile(f"{re.escape(before)}(.+){re.escape(after)}", re.DOTALL)
            for name in sorted(os.listdir(folder)):
                if name not in wanted and pattern.fullmatch(name) and not name.startswith("."):
                    task.say(f"removed {name}")
                    (folder / name).unlink()
            task.say(f"{len(new)} of {len(wanted)} files written")

    def _sections(self, text: str) -> Iterator[tuple[str, str]]:
        """Yield the name and text of each section. Raises CommandFailed with the line."""
        name, lines, seen = None, [], set()
        for number, line in enumerate(text.splitlines(keepends=True), 1):
            match = re.search(self.section, line.rstrip("\n"))
            if match is None:
                if name is None and line.strip():
                    raise CommandFailed(f"line {number}: text before the first section")
                lines.append(line)
                continue
            if name is not None:
                yield name, "".join(lines)
            name, lines = match[1], [line]
            if not name or name.startswith(".") or "/" in name or "\0" in name or not re.fullmatch(self.validate, name):
                raise CommandFailed(f"line {number}: `{name}` is not allowed as a name")
            if name in seen:
                raise CommandFailed(f"line {number}: a second section `{name}`")
            seen.add(name)
        if name is not None:
            yield name, "".join(lines)

    def _replace(self, folder: Path, files: Mapping[str, bytes]) -> None:
        """Write all files under temporary names, then rename them."""
        beside = {name: folder / f"{UNFINISHED}{name}" for name in files}
        try:
            for name, content in files.items():
                write_whole(beside[name], content, mode=self.mode, durable=True)
            for name, path in beside.items():
                path.rename(folder / name)
        finally:
            for path in beside.values():
                path.unlink(missing_ok=True)
        sync_directory(folder)


PlainCommand: TypeAlias = Copy | SplitText | Cmd | RootCommand | Sh


class Condition(_Command, frozen=True, kw_only=True, tag="Condition"):
    """`!Condition {dirs-changed, commands}`: the commands run if a directory differs from before the first command."""

    dirs_changed: tuple[str, ...]
    commands: tuple[PlainCommand, ...]

    def texts(self) -> Iterable[str]:
        return (*self.dirs_changed, *(text for command in self.commands for text in command.texts()))

    def directories(self) -> Iterable[str]:
        return self.dirs_changed

    def refusal(self, names: Mapping[str, str], limits: Limits) -> str | None:
        return next(filter(None, (command.refusal(names, limits) for command in self.commands)), None)

    def execute(self, task: Task) -> None:
        directories = [expand(text, task.names) for text in self.dirs_changed]
        signatures = {} if task.dry_run else {directory: signature(Path(directory)) for directory in directories}
        changed = task.dry_run or any(signatures[directory] != task.before[directory] for directory in directories)
        task.announce("Condition", f"{{dirs-changed: {directories}}}{'' if changed else ' unchanged'}")
        for command in self.commands if changed else ():
            command.execute(task)
        task.before.update(signatures)


AnyCommand: TypeAlias = PlainCommand | Condition


def is_up_to_date(dest: Path, content: bytes, mode: int) -> bool:
    try:
        facts = dest.lstat()
    except FileNotFoundError:
        return False
    return stat.S_ISREG(facts.st_mode) and stat.S_IMODE(facts.st_mode) == mode and dest.read_bytes() == content


def signature(directory: Path) -> str:
    """Hash every name, mode, content and link target below the directory.

    Raises CommandFailed where it cannot be read.
    """
    digest = hashlib.blake2b(digest_size=16)
    left = WATCHED_BYTES_MAX
    with _as_command_failure(f"`dirs-changed`: {directory}"):
        for path in sorted(directory.rglob("*")):
            try:
                facts = path.lstat()
                content = b""
                if stat.S_ISREG(facts.st_mode):
                    left -= facts.st_size
                    if left < 0:
                        raise CommandFailed(f"`dirs-changed`: {directory}: more than {WATCHED_BYTES_MAX >> 30} GiB")
                    content = path.read_bytes()
                elif stat.S_ISLNK(facts.st_mode):
                    content = os.fsencode(os.readlink(path))
            except FileNotFoundError:
                # The file has vanished since the listing, as pid files do.
                continue
            name = os.fsencode(path.relative_to(directory))
            digest.update(b"%d %d %d " % (len(name), facts.st_mode, len(content)) + name + content)
    return digest.hexdigest()


@contextlib.contextmanager
def _as_command_failure(context: str) -> Iterator[None]:
    """Turn OS errors into CommandFailed, with the file name."""
    try:
        yield
    except (OSError, UnicodeDecodeError) as error:
        file = getattr(error, "filename", None)
        reason = getattr(error, "strerror", None) or str(error)
        raise CommandFailed(f"{context}: {reason if file is None else f'{file}: {reason}'}") from error
