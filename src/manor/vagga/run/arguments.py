"""Parse a command's arguments by its docopt `options` text, and pass them on as environment variables.

docopt-ng rejects options declared as repeatable (`-v, --verbose ...`), so those are moved into the usage pattern.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import docopt

from manor.vagga.errors import ConfigurationError, UsageError, VaggaError
from manor.vagga.project.config import AnyCommand, BridgeCommand, Command, Supervise

PREFIX: Final = "--prefix"
SUPERVISE_FLAGS: Final = """
Children:
  --only NAME...     run only these children; names and tags
  --exclude NAME...  run all children but these
  --prefix           put a child's name before each of its lines
"""
_REPEATED: Final = re.compile(r"^(\s*(?:-\w[ ,]+)?(-{1,2}[\w-]+)((?:[ =]<?[\w-]+>?)?))\s*\.\.\.", re.MULTILINE)


@dataclass(slots=True)
class Call:
    """One invocation of a command.

    Attributes:
        words: arguments for the program.
        given: environment variables from the command line.
        chosen: the selected children of a `!Supervise`.
    """

    name: str
    command: AnyCommand
    words: Sequence[str] = ()
    given: dict[str, str] = field(default_factory=dict)
    chosen: dict[str, Command] = field(default_factory=dict)


class NothingChosen(VaggaError):
    """`--only` and `--exclude` leave no child."""

    exit_status = 127


def parse_arguments(call: Call, words: Sequence[str]) -> Call | None:
    """Fill in the call's variables and selected children. Returns None after printing help."""
    command = call.command
    assert isinstance(command, Command | Supervise)
    ours = words[: list(words).index("--")] if "--" in words else words
    if "--help" in ours or "-h" in ours:
        print(help_text(call))
        return None
    rest = list(words)
    if isinstance(command, Supervise):
        call.chosen, rest, call.words = choose_children(command, rest)
    if command.options is not None:
        call.given = variables(call.name, command.options, rest)
    elif rest:
        raise UsageError(f"unexpected argument `{rest[0]}`\n{help_text(call)}")
    return call


def help_text(call: Call) -> str:
    """Format a command's `--help`."""
    command = call.command
    parts = [command.description.strip(), (command.options or f"Usage: vagga {call.name} [options]").strip()]
    if isinstance(command, Supervise):
        parts.append(SUPERVISE_FLAGS.strip())
    return "\n\n".join(filter(None, [*parts, "Help:\n  -h, --help  show this text"]))


def variables(name: str, text: str, words: Sequence[str]) -> dict[str, str]:
    """Parse arguments into `VAGGAOPT_NAME` (the value) and `VAGGACLI_NAME` (the shell-quoted option)."""
    try:
        found = docopt.docopt(_countable(text), [name, *words], default_help=False)
    except docopt.DocoptExit as error:
        known = set(re.findall(r"--?[\w-]+", text))
        odd = next((word for word in words if word.startswith("-") and word.partition("=")[0] not in known), None)
        what = f"unknown option `{odd}`" if odd else f"wrong arguments: {shlex.join(words) or 'there are none'}"
        raise UsageError(f"{what}\n{error.usage.strip()}") from None
    except docopt.DocoptLanguageError as error:
        raise ConfigurationError(
            f"the `options` of command `{name}` are not valid docopt: {error}; correct them"
        ) from None
    result = {}
    for key, value in found.items():
        variable = key.strip("-<>").upper().replace("-", "_").replace(" ", "_")
        if key != name:
            result[f"VAGGAOPT_{variable}"], result[f"VAGGACLI_{variable}"] = _as_texts(key, value)
    return result


def _as_texts(key: str, value: Any) -> tuple[str, str]:
    option = key if key.startswith("-") else ""
    if value is None or value is False:
        return "", ""
    if value is True:
        return "true", key
    if isinstance(value, int):
        return str(value), f"-{key[1:] * value}" * bool(value) if len(key) == 2 else " ".join([key] * value)
    values = [value] if isinstance(value, str) else value
    return " ".join(values), " ".join(f"{option} {shlex.quote(one)}".strip() for one in values)


def _countable(text: str) -> str:
    repeated = [f"[{name}{f'=<{value.strip(chr(32) + chr(61)).strip(chr(60) + chr(62))}>' if value else ''}]..."
                for _, name, value in _REPEATED.findall(text)]  # fmt: skip
    plain = _REPEATED.sub(lambda found: found[1], text)
    return plain.replace("[options]", " ".join(["[options]", *repeated]))


def choose_children(command: Supervise, words: Sequence[str]) -> tuple[dict[str, Command], list[str], list[str]]:
    """Apply `--only` and `--exclude`. Returns the children, the remaining arguments and vagga's other flags."""
    chosen: dict[str, list[str]] = {}
    rest: list[str] = []
    ours: list[str] = []
    into = rest
    for word in words:
        if word in ("--only", "--exclude"):
            into = chosen.setdefault(word, [])
        elif word == PREFIX:
            ours.append(word)
        elif word.startswith("-"):
            into = rest
            rest.append(word)
        else:
            into.append(word)
    known = {*command.children, *(tag for child in command.children.values() for tag in child.tags)}
    for names in chosen.values():
        for name in names:
            if name not in known:
                raise UsageError(f"`{name}` is neither a child nor a tag; known: {', '.join(sorted(known))}")
    result = {}
    for name, child in command.children.items():
        marks = {name, *child.tags}
        if ("--only" not in chosen or marks & set(chosen["--only"])) and not marks & set(chosen.get("--exclude", ())):
            result[name] = as_command(child)
    if not result:
        raise NothingChosen("no child is selected; correct `--only` and `--exclude`")
    return result, rest, ours


def as_command(child: Command | BridgeCommand) -> Command:
    """Convert a bridge command to an ordinary one."""
    if isinstance(child, Command):
        return child
    return Command(**{name: getattr(child, name) for name in child.__struct_fields__})
