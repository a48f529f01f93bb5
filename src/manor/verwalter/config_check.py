"""`verwalter --check`: validate all configuration files and load every scheduler, without changing anything."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.config.dialect import VERWALTER
from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.config.loader import ConfigError, load_file
from manor.model.declaration import Declaration
from manor.verwalter.metadata import read_tree
from manor.verwalter.query_check import promql_problems
from manor.verwalter.render.limits import read_limits
from manor.verwalter.render.pipeline import template_problems
from manor.verwalter.scheduler.engines import SchedulerLoadFailed, engine_of, read_sources
from manor.verwalter.scheduler.runner import Runner
from manor.verwalter.settings import Settings, read_settings

PROBLEMS: Final = 4


def check(config_dir: Path, settings_file: Path | None) -> int:
    """Print problems and warnings, and return the exit status. Warnings alone give 0."""
    problems = list(find_problems(config_dir, settings_file))
    for problem in problems:
        print(problem, file=sys.stderr)
    for warning in warnings(config_dir):
        warn(warning)
    return PROBLEMS if problems else 0


def find_problems(config_dir: Path, settings_file: Path | None = None) -> Iterator[str]:
    settings = Settings()
    try:
        settings = read_settings(settings_file or config_dir / "verwalter.yaml", must_exist=settings_file is not None)
    except ConfigError as error:
        yield from str(error).strip().splitlines()
    try:
        read_limits(config_dir / "sandbox")
    except ManorError as error:
        yield from str(error).strip().splitlines()
    schedulers = sorted(path for path in (config_dir / "scheduler").glob("*") if path.is_dir())
    if not schedulers and not settings.roles_from_releases:
        yield f"{config_dir / 'scheduler'}:1:1: no scheduler; create `v1/roles.yaml`, or set `roles-from-releases`"
    for directory in schedulers:
        yield from scheduler_problems(directory, settings)
    for name in ("runtime", "machine"):
        for problem in read_tree(config_dir / name).troubles:
            yield f"{config_dir / name / problem.path}:1:1: {problem.message}"
    yield from template_problems(config_dir / "templates")


def scheduler_problems(directory: Path, settings: Settings) -> Iterator[str]:
    """Load a scheduler as the daemon does, in a sandboxed process."""

    async def load() -> None:
        runner = Runner(read_sources(directory), settings.scheduler)
        try:
            await runner.load()
        finally:
            await runner.close()

    try:
        asyncio.run(load())
    except SchedulerLoadFailed as error:
        yield from str(error).splitlines()
        return
    if engine_of(read_sources(directory))[0].name == "roles":
        document = load_file(directory / "roles.yaml", Declaration, VERWALTER)
        for name, role in document.value.roles.items():
            yield from (f"{document.at('roles', name, *path)}: {text}" for path, text in promql_problems(role))


def warnings(config_dir: Path) -> Iterator[str]:
    """Warn if render commands are not restricted by `sandbox/`."""
    try:
        limits = read_limits(config_dir / "sandbox")
    except ManorError:
        return
    for option, value in (("allow-commands", limits.allow_commands), ("allow-paths", limits.allow_paths)):
        if value is None:
            yield f"{config_dir / 'sandbox'}: no `{option}`: render files may use any"
