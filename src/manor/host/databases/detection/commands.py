"""Find the program that a container's command line names, behind wrappers such as `gosu`. No script is read."""

from __future__ import annotations

import contextlib
import itertools
import posixpath
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

SCRIPT_BYTES_MAX: Final = 64 * 1024
SHELLS: Final = ("sh", "bash", "dash", "ash")
ReadScript = Callable[[str], bytes | None]  # the start of the file at an absolute path of the container

_WORDS_MAX: Final = 200
_VALUE_CHARS_MAX: Final = 1_000
_PATH_ENTRIES_MAX: Final = 32
_USUAL_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_WRAPPERS: Final = ("exec", "env", "nohup", "tini", "dumb-init", "numactl")
_WRAPPERS_WITH_USER: Final = ("gosu", "su-exec", "setuidgid", "runuser")
_ASSIGNMENT: Final = re.compile(r"(\w+)=(.*)")


class Command(Struct, frozen=True):
    words: Sequence[str]
    environ: Mapping[str, str]
    workdir: str

    @property
    def program(self) -> str:
        return posixpath.basename(self.words[0])

    def paths_of(self, program: str) -> list[str]:
        """Return the absolute paths at which this command would look for a program."""
        if "/" in program:
            return [posixpath.join(self.workdir, program)]
        directories = f"{self.environ.get('PATH', '')}:{_USUAL_PATH}".split(":")[:_PATH_ENTRIES_MAX]
        return [f"{directory}/{program}" for directory in dict.fromkeys(directories) if directory.startswith("/")]


def commands_run_by(command: Command, read: ReadScript) -> Iterator[Command]:
    """Yield the command without its wrappers, and then those that it hands to an entrypoint or to `sh -c`."""
    command = unwrapped(command)
    while command.words:
        yield command
        command = unwrapped(replace(command, words=_handed_on(command)))


def _handed_on(command: Command) -> Sequence[str]:
    if "entrypoint" in command.program:
        return command.words[1:]
    letters, operands = shell_options(command.words[1:])
    if command.program in SHELLS and "c" in letters and operands and not re.search(r"[;&|\n]", operands[0].strip()):
        with contextlib.suppress(ValueError):  # the shell rejects it too
            return shlex.split(operands[0])
    return ()


def unwrapped(command: Command) -> Command:
    """Return the command after its assignments and wrappers, such as `exec gosu app`. It may have no words."""
    words = list(command.words[:_WORDS_MAX])
    assigned = {}
    while words:
        name = posixpath.basename(words[0])
        assignment = _ASSIGNMENT.fullmatch(words[0])
        if assignment is not None:
            assigned[assignment[1]] = assignment[2][:_VALUE_CHARS_MAX]
            words = words[1:]
        elif name in _WRAPPERS:
            words = _after_options(words[1:])
        elif name in _WRAPPERS_WITH_USER:
            words = _after_options(_after_options(words[1:])[1:])
        else:
            break
    environ = {**command.environ, **assigned} if assigned else command.environ
    return Command(words, environ, command.workdir)


def _after_options(words: Sequence[str]) -> list[str]:
    return list(itertools.dropwhile(lambda word: word.startswith("-"), words))


def shell_options(arguments: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the letters of a shell's own options, and the words after them."""
    letters = ""
    while arguments and arguments[0].startswith("-"):
        option = "" if arguments[0].startswith("--") else arguments[0][1:]
        letters += option
        arguments = arguments[1 + option.count("o") :]  # as in `-o pipefail`
    return letters, arguments
