"""Find the project, then load, merge and validate vagga.yaml, its mixins, vagga.local.yaml and the settings."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, TypeVar

import msgspec

from manor import VERSION
from manor.config.dialect import VAGGA
from manor.config.errors import ConfigError, Position, Problem
from manor.config.loader import Document, load, parse, read_bounded
from manor.config.units import Pattern
from manor.vagga import settings as settings_of
from manor.vagga.errors import ConfigurationError, warn
from manor.vagga.image_store.location import find_store
from manor.vagga.project.config import AnyCommand, Container, Name, reference_problems
from manor.vagga.settings import ProjectSettings, Settings
from manor.vagga.warm_start.plan_cache import MARKS, project_above, state

if TYPE_CHECKING:
    from manor.vagga.warm_start.plan_cache import State

MAIN_FILE, LOCAL_FILE = MARKS
T = TypeVar("T")
MixinPath = Annotated[str, Pattern(r"(?!/)(?!(.*/)?\.\.(/|$)).+", "write a path below this file, without `..`")]


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """One file: the main file, a mixin, or the local file."""

    containers: dict[Name, Container] = {}
    commands: dict[Name, AnyCommand] = {}
    mixins: tuple[MixinPath, ...] = ()
    minimum_vagga: str | None = None


@dataclass
class Project:
    """A project's merged configuration.

    Attributes:
        root: its real path; /work in containers.
        inner: the current directory relative to the root; empty at the root.
        origins: `containers.NAME` or `commands.NAME` -> the file that defines it.
        watched: the state of every file that was read or looked for.
    """

    root: Path
    inner: str
    containers: dict[str, Container] = field(default_factory=dict)
    commands: dict[str, AnyCommand] = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)
    settings: Settings = field(default_factory=Settings)
    watched: dict[str, State] = field(default_factory=dict)


def find_project(extra_files: Sequence[str] = (), *, is_here: bool = False) -> tuple[Path, str]:
    """Return the project's root and the current directory relative to it, or raise ConfigurationError."""
    try:
        here = os.getcwd()
    except FileNotFoundError:
        raise ConfigurationError("the current directory has been deleted; change into another one") from None
    root = here if extra_files or is_here else project_above(here)
    for directory in (Path(here), *Path(here).parents):
        if (directory / "vagga.yml").exists():
            warn(f"{directory / 'vagga.yml'} is not read; the right name is `vagga.yaml`")
        if str(directory) == root:
            return directory, "" if str(directory) == here else os.path.relpath(here, directory)
    raise ConfigurationError(
        f"no vagga.yaml in {here} or any directory above; change into a project, or create one with `vagga _new`"
    )


def read_project(extra_files: Sequence[str] = (), *, is_here: bool = False) -> Project:
    """Load the current project, which with `is_here` needs no vagga.yaml. Raises ConfigError or ConfigurationError."""
    root, inner = find_project(extra_files, is_here=is_here)
    files = _Files(Project(root, inner))
    documents: list[tuple[str, Document[Config]]] = []
    for name in (MAIN_FILE, LOCAL_FILE):
        if files.is_there(root / name):
            documents += files.collect(root / name)
    for name in extra_files:
        documents += files.collect(root / name)
    project = files.project
    by_name: dict[tuple[str, str], Document[Config]] = {}
    for shown, document in documents:
        project.containers |= document.value.containers
        project.commands |= document.value.commands
        for kind in ("containers", "commands"):
            for name in getattr(document.value, kind):
                project.origins[f"{kind}.{name}"] = shown
                by_name[kind, name] = document
    problems = [
        by_name[str(path[0]), str(path[1])].problem(path, text)
        for path, text in reference_problems(project.containers, project.commands)
    ]
    if problems:
        raise ConfigError(problems)
    project.settings = files.settings()
    return project


class _Files:
    """Reads configuration files and records them for plan cache invalidation."""

    def __init__(self, project: Project) -> None:
        self.project = project

    def is_there(self, path: Path) -> bool:
        self._watch(path)
        return path.is_file()

    def _watch(self, path: Path) -> None:
        """Record a path and, for a symlink, its target."""
        for place in {str(path), os.path.realpath(path)}:
            self.project.watched.setdefault(place, state(place))

    def shown(self, path: Path) -> str:
        """Format a path for messages: relative if it is below the current directory."""
        here = self.project.root / self.project.inner
        return str(path.relative_to(here)) if path.is_relative_to(here) else str(path)

    def read(self, path: Path, into: type[T], *, in_project: bool = True) -> Document[T]:
        """Load one file. Its includes are recorded too, and must be inside the project."""
        shown = self.shown(path)
        self._watch(path)
        if in_project:
            self._refuse_outside(path, shown)
        parsed = parse(read_bounded(path, shown, VAGGA), shown, VAGGA, warn=_warn, root=path.parent, path=path)
        for file in (*parsed.files, *parsed.directories):
            self._watch(file)
            if in_project:
                self._refuse_outside(file, shown)
        too_old = _too_old(parsed.option("minimum-vagga") if into is Config else None)
        try:
            document = parsed.load(into)
        except ConfigError as error:
            raise ConfigError([*too_old, *error.problems]) from None
        if too_old:
            raise ConfigError(too_old)
        return document

    def _refuse_outside(self, path: Path, shown: str) -> None:
        real = Path(os.path.realpath(path))
        root = self.project.root
        # The store is allowed too, because manor generates files there.
        if not (real.is_relative_to(root) or real.is_relative_to(find_store(root))):
            text = f"`{self.shown(path)}` is a link that leads out of the project, to {real}; copy the file into it"
            raise ConfigError([Problem(Position(shown, 1, 1), text)])

    def collect(self, path: Path, being_read: tuple[Path, ...] = ()) -> list[tuple[str, Document[Config]]]:
        """Load a file and its mixins, lowest precedence first."""
        document = self.read(path, Config)
        found: list[tuple[str, Document[Config]]] = []
        for mixin in document.value.mixins:
            inner = path.parent / mixin
            if inner not in (*being_read, path):
                found += self.collect(inner, (*being_read, path))
        return [*found, (self.shown(path), document)]

    def settings(self) -> Settings:
        """Merge the settings of the user, the environment and the project, in rising precedence."""
        sources: list[Settings] = []
        user, here = settings_of.user_file(), self.project.root / settings_of.PROJECT_FILE
        if self.is_there(user):
            sources.append(self.read(user, Settings, in_project=False).value)
        if text := os.environ.get(settings_of.VARIABLE):
            sources.append(load(text.encode(), settings_of.VARIABLE, Settings, VAGGA, warn=_warn).value)
        if self.is_there(here):
            sources.append(self.read(here, ProjectSettings).value)
        return settings_of.merged(sources)


def _warn(problem: Problem) -> None:
    warn(str(problem))


def _too_old(minimum: tuple[str, Position] | None) -> list[Problem]:
    """Check `minimum-vagga`. This error comes first, since it may explain all others."""
    if minimum is None or _numbers(VERSION) >= _numbers(minimum[0]):
        return []
    return [Problem(minimum[1], f'upgrade vagga to at least "{minimum[0]}"; this one is {VERSION}')]


def _numbers(version: str) -> list[int]:
    """`1.0.0.dev0` -> 1, 0, 0."""
    found: Final = re.match(r"v?([0-9]+(?:\.[0-9]+)*)", version)
    return [int(part) for part in found[1].split(".")] if found else []
