"""The node's allowlists for render commands, from `sandbox/*.yaml`: programs, paths and the user to run as."""

from __future__ import annotations

import fnmatch
import os
import stat
from collections.abc import Iterator, Sequence
from glob import escape
from pathlib import Path
from typing import Final

import msgspec

from manor.config.dialect import VERWALTER
from manor.config.errors import ConfigError
from manor.config.loader import load_file
from manor.config.units import AbsolutePath
from manor.verwalter.render.errors import BadInput

TRUSTED: Final = Path("/etc/verwalter")  # under sudo, limits come from here whatever the arguments say


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All files of the directory together; None is no limit."""

    allow_commands: tuple[str, ...] | None = None
    allow_paths: tuple[AbsolutePath, ...] | None = None
    run_as: str | None = None

    def command_refusal(self, program: str) -> str | None:
        """Return why the program may not be started; None if it may."""
        if self.allow_commands is None or program in self.allow_commands:
            return None
        return f"`{program}` is not in `allow-commands` below sandbox/; allowed: {_listed(self.allow_commands)}"

    def path_refusal(self, path: str) -> str | None:
        """Return why the file may not be written; None if it may."""
        *above, name = path.split("/")
        if not above or above[0] or name in ("", ".") or ".." in (*above, name):
            return f"`{path}` is not an absolute file path without `..`"
        if self.allow_paths is None:
            return None
        real = Path(os.path.realpath(os.path.dirname(path)), name)  # a symlink at `path` is replaced, not followed
        if any(is_below(real.parts, pattern) for glob in self.allow_paths for pattern in _resolved_patterns(glob)):
            return None
        shown = path if real == Path(path) else f"{path} leads through a symlink to {real}, which"
        return f"{shown} is not in `allow-paths` below sandbox/; allowed: {_listed(self.allow_paths)}"


def _resolved_patterns(glob: str) -> Iterator[tuple[str, ...]]:
    """Yield the pattern with symlinks resolved in its literal prefix: allowing `/var/run/app` allows `/run/app`."""
    parts = Path(glob).parts
    literal = next((number for number, part in enumerate(parts) if escape(part) != part), len(parts))
    for length in {literal, min(literal, len(parts) - 1)}:
        if os.path.isdir(prefix := Path("/", *parts[:length])) or length < len(parts):
            yield (*Path(escape(os.path.realpath(prefix))).parts, *parts[length:])


def _listed(allowed: Sequence[str]) -> str:
    return ", ".join(f"`{name}`" for name in allowed) or "nothing"


def is_below(parts: Sequence[str], pattern: Sequence[str]) -> bool:
    """Return whether a path matches a pattern or lies below what matches it.

    `*`, `?`, `[…]` stay within a component, `**` is any number of components; a leading dot must be written.
    """
    if not pattern:
        return True
    if pattern[0] == "**":
        return any(is_below(parts[skipped:], pattern[1:]) for skipped in range(len(parts)))
    if not parts or (parts[0].startswith(".") and not pattern[0].startswith(".")):
        return False
    return fnmatch.fnmatchcase(parts[0], pattern[0]) and is_below(parts[1:], pattern[1:])


def read_limits(directory: Path) -> Limits:
    """Merge the files of `sandbox/`; an option in two of them is an error, a missing directory is no limit.

    Raises:
        BadInput: the position and what is wrong.
    """
    given: dict[str, object] = {}
    found_in: dict[str, Path] = {}
    for path in _files(directory):
        try:
            document = load_file(path, Limits, VERWALTER)
        except ConfigError as error:
            raise BadInput(str(error)) from error
        for field in msgspec.structs.fields(Limits):
            value = getattr(document.value, field.name)
            if value is None:
                continue
            if field.name in found_in:
                option, before = field.name.replace("_", "-"), found_in[field.name]
                raise BadInput(f"{document.at(field.name)}: `{option}` is already set in {before}; keep it in one file")
            given[field.name], found_in[field.name] = value, path
    return msgspec.convert(given, Limits)


def trusted_config_dir(asked: Path) -> Path:
    """Return the directory of limits and templates. Under sudo, only files owned by root are trusted.

    Raises:
        BadInput: the path that is missing, or not root's alone.
    """
    if not by_sudo():
        return asked
    for name in ("", "sandbox", "templates"):
        for path in [TRUSTED / name, *(_files(TRUSTED / name) if name == "sandbox" else ())]:
            try:
                facts = path.lstat()
            except OSError as error:
                raise BadInput(
                    f"{path}: {error.strerror}; by sudo this program works only where it is there"
                ) from error
            if stat.S_ISLNK(facts.st_mode) or facts.st_uid != 0 or facts.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                raise BadInput(f"{path}: others than root may write it; run `chown root` and `chmod go-w` on it")
    return TRUSTED


def by_sudo() -> bool:
    """Return whether this process became root through sudo; its arguments are then untrusted."""
    return "SUDO_UID" in os.environ and os.geteuid() == 0


def _files(directory: Path) -> list[Path]:
    try:
        names = sorted(os.listdir(directory))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise BadInput(f"{directory}: {error.strerror}") from error
    return [directory / name for name in names if name.endswith(".yaml") and not name.startswith((".", "#"))]
