"""List the commands behind a container's command line, by reading through wrappers and shell scripts. Nothing is run.

This is an estimate: every branch of a script counts, and a value that only a shell could compute keeps its `$`.
"""

from __future__ import annotations

import itertools
import posixpath
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

SCRIPT_BYTES_MAX: Final = 64 * 1024
ReadScript = Callable[[str], bytes | None]  # the start of the file at an absolute path of the container

_SCRIPTS_MAX: Final = 12  # for one container, whose image is not trusted
_COMMANDS_MAX: Final = 2_000  # of one script
_WORDS_MAX: Final = 200
_VALUE_CHARS_MAX: Final = 1_000
_PATH_ENTRIES_MAX: Final = 32
_USUAL_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SHELLS: Final = ("sh", "bash", "dash", "ash")
_WRAPPERS: Final = ("exec", "env", "export", "nohup", "tini", "dumb-init", "numactl", "set", "then", "else", "do", "{")
_WRAPPERS_WITH_USER: Final = ("gosu", "su-exec", "setuidgid", "runuser")
_SEPARATORS: Final = ";&|()"
_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?[-=]([^}$]*))?\})")
_ASSIGNMENT: Final = re.compile(r"(\w+)=(.*)")
_SHEBANG: Final = re.compile(rb"#!.*\b(ba|da|a)?sh\b")


@dataclass(frozen=True, slots=True)
class Command:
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
    """Yield the command without its wrappers, and then those of the scripts that it runs."""
    waiting = [command]
    scripts = 0
    for wrapped in waiting:
        inner = _unwrapped(wrapped)
        if not inner.words:
            continue
        yield inner
        if scripts < _SCRIPTS_MAX and _may_be_script(inner):
            scripts += 1
            waiting.extend(itertools.islice(_commands_inside(inner, read), _COMMANDS_MAX))


def _may_be_script(command: Command) -> bool:
    is_named_so = command.program.endswith(".sh") or "entrypoint" in command.program
    return is_named_so or command.program in _SHELLS or "/" in command.words[0]


def _unwrapped(command: Command) -> Command:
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


def _commands_inside(command: Command, read: ReadScript) -> Iterator[Command]:
    """Yield the commands of a shell script, or of the text after `sh -c`."""
    arguments = command.words[1:]
    if command.program in _SHELLS:
        letters, operands = _shell_options(arguments)
        file, *arguments = operands or [""]
        if "c" in letters:
            yield from _script_commands(file, arguments[1:], command)
            return
        script = read(posixpath.join(command.workdir, file))
    else:
        script = next(filter(None, map(read, command.paths_of(command.words[0]))), None)
        if script is not None and not _SHEBANG.match(script):
            return
    if script is not None:
        yield from _script_commands(script.decode(errors="replace"), arguments, command)
    elif "entrypoint" in command.program:
        yield replace(command, words=arguments)


def _shell_options(arguments: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the letters of a shell's own options, and the words after them."""
    letters = ""
    while arguments and arguments[0].startswith("-"):
        option = "" if arguments[0].startswith("--") else arguments[0][1:]
        letters += option
        arguments = arguments[1 + option.count("o") :]  # as in `-o pipefail`
    return letters, arguments


def _script_commands(text: str, arguments: Sequence[str], shell: Command) -> Iterator[Command]:
    """Yield a script's commands. An entrypoint that is given a command, such as `psql`, runs only that."""
    has_command = bool(arguments) and not arguments[0].startswith("-") and not arguments[0].endswith(".conf")
    for written in _split_commands(text[:SCRIPT_BYTES_MAX]):
        words = [part for word in written[:_WORDS_MAX] for part in _expanded(word, arguments, shell.environ)]
        command = _unwrapped(replace(shell, words=words))
        if not command.words:
            shell = command
        elif command.program == "cd":
            shell = replace(shell, workdir=posixpath.join(shell.workdir, command.words[-1])[:_VALUE_CHARS_MAX])
        elif not has_command or ("$@" in written and _passes_on(command, arguments)):
            yield command


def _passes_on(command: Command, arguments: Sequence[str]) -> bool:
    return list(command.words) == list(arguments[-len(command.words) :]) or _may_be_script(command)


def _split_commands(text: str) -> Iterator[list[str]]:
    for line in text.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(line, posix=True, punctuation_chars=_SEPARATORS)
        lexer.whitespace_split = True
        try:
            tokens = list(lexer)
        except ValueError:  # a quote spans lines
            continue
        words: list[str] = []
        for token in [*tokens, ";"]:
            if not token or token.strip(_SEPARATORS):
                words.append(token)
                continue
            is_case_label = token.endswith(")") and len(words) == 1
            if words and not is_case_label:
                yield words
            words = []


def _expanded(word: str, arguments: Sequence[str], environ: Mapping[str, str]) -> Sequence[str]:
    def value(found: re.Match[str]) -> str:
        return (environ.get(found[1] or found[2]) or found[3] or found[0])[:_VALUE_CHARS_MAX]

    if word == "$@":
        return arguments
    text = _VARIABLE.sub(value, word)
    is_list_of_options = word.startswith("$") and text.startswith("-")
    return text.split() if is_list_of_options else [text]
