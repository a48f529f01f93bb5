"""Shell completion. It never fails and never builds."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from manor.config.errors import ManorError
from manor.vagga.project.config import Supervise
from manor.vagga.session import SWITCHES, VALUES, Session

OF_CONTAINERS: Final = ("_build", "_run", "_version_hash", "_pack_image", "_push_image")


def candidates(session: Session, words: Sequence[str], current: str, built_in: Mapping[str, Any]) -> list[str]:
    """List completions of the current word. Hidden commands appear after `_`, and flags after `-`."""
    try:
        found = list(_candidates(session, words, current, built_in))
    except (ManorError, OSError):
        found = []
    return sorted({word for word in found if word.startswith(current) and word not in words})


def _candidates(session: Session, words: Sequence[str], current: str, built_in: Mapping[str, Any]) -> Iterator[str]:
    rest = list(words)
    several = False
    while rest and rest[0].startswith("-"):
        flag = rest.pop(0)
        several |= SWITCHES.get(flag) == "run_multi"
        if flag in VALUES and rest:
            rest.pop(0)
    commands = session.project.commands
    if not rest or several:
        if current.startswith("-") and not rest:
            yield from (flag for flag in (*SWITCHES, *VALUES) if flag.startswith("--"))
        hidden = current.startswith("_")
        yield from (name for name in commands if hidden or not name.startswith("_"))
        if not current.startswith("_"):
            yield from (alias for command in commands.values() for alias in command.also_called)
        yield from built_in if hidden and not several else ()
        return
    name = rest[0]
    if name in built_in:
        options = argparse.ArgumentParser()
        if built_in[name].options is not None:
            built_in[name].options(options)
        if current.startswith("-"):
            yield from (flag for action in options._actions for flag in action.option_strings if flag.startswith("--"))
        elif name in OF_CONTAINERS and (name == "_build" or all(word.startswith("-") for word in rest[1:])):
            yield from session.project.containers
        return
    command = commands.get(name)
    if isinstance(command, Supervise):
        if current.startswith("-"):
            yield from ("--only", "--exclude", "--prefix", "--help")
        elif any(word in ("--only", "--exclude") for word in rest):
            yield from command.children
            yield from (tag for child in command.children.values() for tag in child.tags)
