"""Read from Redis's command line and config file which files it loads at its start. No I/O."""

from __future__ import annotations

import contextlib
import itertools
import posixpath
import shlex
from typing import Final

from manor.lithos.databases.commands import Command, ReadScript

_DEFAULTS: Final = {"dir": ".", "appendonly": "no", "dbfilename": "dump.rdb", "appenddirname": "appendonlydir"}


def loaded_path(command: Command, read: ReadScript) -> str | None:
    """Return the snapshot or the append-only directory, of which Redis reads only one. None if that is unknown."""
    settings = dict(_DEFAULTS)
    arguments = command.words[1:]
    if arguments and not arguments[0].startswith("--"):
        text = read(posixpath.join(command.workdir, arguments[0]))
        if text is None:
            return None
        settings |= _parse(text.decode(errors="replace"))
    words = " ".join(arguments).split()  # an option may be in one argument with its value
    settings |= {word[2:].lower(): value for word, value in itertools.pairwise(words) if word.startswith("--")}
    if "include" in settings or "$" in settings["appendonly"]:
        return None
    is_append_only = settings["appendonly"].lower() == "yes"
    return posixpath.join(settings["dir"], settings["appenddirname" if is_append_only else "dbfilename"])


def _parse(text: str) -> dict[str, str]:
    settings = {}
    for line in text.splitlines():
        if line.lstrip().lower().startswith((*_DEFAULTS, "include")):
            with contextlib.suppress(ValueError):  # Redis rejects that line
                name, value = shlex.split(line)
                settings[name.lower()] = value
    return settings
