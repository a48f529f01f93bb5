"""Guess which commands an image's shell scripts run, to tell where a server will look for its data before it starts.

That catches a changed `PGDATA`, and content that was restored at the wrong depth. Every branch of a script counts, and
a value that only a shell could compute keeps its `$`. So no lock rests on this guess.
"""

from __future__ import annotations

import itertools
import posixpath
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from manor.host.databases.detection.commands import (
    SCRIPT_BYTES_MAX,
    SHELLS,
    Command,
    ReadScript,
    shell_options,
    unwrapped,
)

_SCRIPTS_MAX: Final = 12
_COMMANDS_MAX: Final = 2_000  # of one script
_WORDS_MAX: Final = 200
_VALUE_CHARS_MAX: Final = 1_000
_SEPARATORS: Final = ";&|()"
_KEYWORDS: Final = ("export", "set", "then", "else", "do", "{")
_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?[-=]([^}$]*))?\})")
_SHEBANG: Final = re.compile(rb"#!.*\b(ba|da|a)?sh\b")


def commands_in_scripts(command: Command, read: ReadScript) -> Iterator[Command]:
    """Yield a command, and then those of the scripts that it runs."""
    waiting = [unwrapped(command)]
    scripts = 0
    for inner in waiting:
        yield inner
        if inner.words and scripts < _SCRIPTS_MAX and _may_be_script(inner):
            scripts += 1
            waiting.extend(itertools.islice(_commands_inside(inner, read), _COMMANDS_MAX))


def _may_be_script(command: Command) -> bool:
    is_named_so = command.program.endswith(".sh") or "entrypoint" in command.program
    return is_named_so or command.program in SHELLS or "/" in command.words[0]


def _commands_inside(command: Command, read: ReadScript) -> Iterator[Command]:
    """Yield the commands of a shell script, or of the text after `sh -c`."""
    arguments = command.words[1:]
    if command.program in SHELLS:
        letters, operands = shell_options(arguments)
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


def _script_commands(text: str, arguments: Sequence[str], shell: Command) -> Iterator[Command]:
    """Yield a script's commands. An entrypoint that is given a command, such as `psql`, runs only that."""
    has_command = bool(arguments) and not arguments[0].startswith("-") and not arguments[0].endswith(".conf")
    for written in _split_commands(text[:SCRIPT_BYTES_MAX]):
        words = [part for word in written[:_WORDS_MAX] for part in _expanded(word, arguments, shell.environ)]
        words = list(itertools.dropwhile(lambda word: word in _KEYWORDS or word.startswith("-"), words))
        command = unwrapped(replace(shell, words=words))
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
