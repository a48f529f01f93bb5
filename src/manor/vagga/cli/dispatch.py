"""Run the project's own commands.

The phases are: parse all arguments, build images, bind sockets, start processes. A failure stops the later phases.
"""

from __future__ import annotations

import contextlib
import difflib
import os
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from manor.vagga.build.build_order import require
from manor.vagga.build.garbage_collection import remove_paths
from manor.vagga.errors import ConfigurationError, PreparationError, UsageError
from manor.vagga.image_store.store import exclusive_lock
from manor.vagga.project.config import AnyCommand, Command, Supervise
from manor.vagga.project.volumes import Persistent
from manor.vagga.run.arguments import Call, parse_arguments
from manor.vagga.run.invocation import plan_for, run_one
from manor.vagga.run.planner import make_volume, needed_images
from manor.vagga.session import Flags, Session
from manor.vagga.warm_start import plan_cache, runner

if TYPE_CHECKING:
    from manor.vagga.warm_start.runner import CommandPlan


def run_commands(session: Session, words: Sequence[str], began_ns: int, built_in: Collection[str]) -> int:
    """Run `COMMAND ARGUMENT...`, or several commands with `-m`. `built_in` is used for spelling suggestions."""
    several = "run_multi" in session.flags
    if several and not words:
        raise UsageError("`-m` needs the names of commands")
    named: dict[str, Call] = {}
    for word in words if several else words[:1]:
        if word.startswith(("-", "_")) and several:
            raise UsageError(f"`{word}` cannot follow `-m`; name commands of the project, flags come before it")
        name = find_command(session, word, built_in)
        call = _parsed(name, session.project.commands[name], () if several else words[1:])
        if call is None:
            return 0  # --help
        named[name] = call
    calls = _in_order(session, named)
    _prepare(session, calls)
    last = calls[-1]
    plans = [plan_for(session, call) for call in calls if isinstance(call.command, Command)]
    if all(isinstance(call.command, Command) for call in calls):
        _cache_plans(session, words, plans, calls, began_ns)
        runner.exec_runner(plans, last.words, session.project.inner)
    return _run_here(session, calls)


def _run_here(session: Session, calls: Sequence[Call]) -> int:
    """Run commands from this process, which a `!Supervise` needs."""
    status = 0
    for call in calls:
        if isinstance(call.command, Supervise):
            from manor.vagga.run.supervise import supervise  # asyncio is slow to import

            status = supervise(session, call)
        else:
            status = run_one(session, plan_for(session, call), call.words)
        if status != 0:
            break
    return runner.propagate_sigint(status)


def find_command(session: Session, word: str, built_in: Collection[str]) -> str:
    """Resolve a command's name or alias."""
    commands = session.project.commands
    if word in commands:
        return word
    owners = [name for name, command in commands.items() if word in command.also_called]
    if len(owners) > 1:
        raise ConfigurationError(
            f"the alias `{word}` belongs to `{owners[0]}` and to `{owners[1]}`; remove it from one"
        )
    if owners:
        return owners[0]
    known = [*commands, *(alias for command in commands.values() for alias in command.also_called), *built_in]
    near = difflib.get_close_matches(word, known, n=3)
    advice = f"did you mean {' or '.join(f'`{name}`' for name in near)}?" if near else "`vagga` lists the commands"
    raise PreparationError(f"`{word}` is neither a command nor an alias; {advice}")


def _parsed(name: str, command: AnyCommand, words: Sequence[str]) -> Call | None:
    """Parse a command's arguments. Returns None after printing help."""
    if command.options is not None or isinstance(command, Supervise):
        return parse_arguments(Call(name, command), words)
    if not command.takes_arguments and "--help" in words:
        print(f"{command.description.strip()}\n\n".lstrip() + f"usage: vagga {name}")
        return None
    if words and not command.takes_arguments:
        raise UsageError(
            f"unexpected argument `{words[0]}`; `{name}` takes none (`accepts-arguments: true` allows them)"
        )
    return Call(name, command, words)


def _in_order(session: Session, named: dict[str, Call]) -> list[Call]:
    """Insert prerequisites depth first, each once. Commands named by the user keep their order."""
    commands = session.project.commands
    if "no_prerequisites" in session.flags:
        return list(named.values())
    order: list[Call] = []
    visited: set[str] = set()

    def visit(name: str, needed_by: str) -> None:
        if name not in commands:
            raise PreparationError(
                f"`{needed_by}` has the prerequisite `{name}`, which is not a command; correct the name"
            )
        if name in visited:
            return
        visited.add(name)
        call = named.get(name) or _parsed(name, commands[name], ())
        assert call is not None
        further = [other for child in call.chosen.values() for other in child.prerequisites]
        for other in (*commands[name].prerequisites, *further):
            if other not in named:
                visit(other, name)
        order.append(call)

    for name in named:
        visit(name, name)
    return order


def _prepare(session: Session, calls: Sequence[Call]) -> None:
    """Build all images, then initialise new volumes."""
    project = session.project
    parts = [(call.name, part) for call in calls for part in (call.chosen.values() or [call.command])]
    needed: list[str] = []
    volumes: list[Persistent] = []
    for name, command in parts:
        assert not isinstance(command, Supervise)
        if command.container not in project.containers:
            text = f"command `{name}` runs in container `{command.container}`, which does not exist"
            raise PreparationError(f"{text}; add it to `containers`")
        used = {**project.containers[command.container].volumes, **command.volumes}
        needed += needed_images(command, used)
        volumes += [
            volume for _, volume in sorted(used.items()) if isinstance(volume, Persistent) and volume.init_command
        ]
    missing: dict[str, dict[str, Persistent]] = {}
    for volume in volumes:
        if not (session.images.store.volumes / volume.name).exists():
            missing.setdefault(str(volume.init_command), {})[volume.name] = volume
    for name in missing:
        command = project.commands[name]
        assert isinstance(command, Command)
        needed += needed_images(command, {**project.containers[command.container].volumes, **command.volumes})
    require(session.images, needed, session.check)
    for name, found in missing.items() if "no_prerequisites" not in session.flags else ():
        _initialise(session, name, found)


def _initialise(session: Session, name: str, volumes: dict[str, Persistent]) -> None:
    """Run an init-command on temporary volumes, which are renamed into place only if it succeeds."""
    store, command = session.images.store, session.project.commands[name]
    assert isinstance(command, Command)
    with contextlib.ExitStack() as turns:
        for called in sorted(volumes):
            turns.enter_context(exclusive_lock(store.volumes / f".{called}.lock", f"initialises the volume `{called}`"))
        left = [volume for volume in volumes.values() if not (store.volumes / volume.name).exists()]
        if not left:
            return
        unfinished = [store.volumes / f".init.{volume.name}" for volume in left]
        remove_paths(session.images, unfinished)
        for volume, place in zip(left, unfinished, strict=True):
            make_volume(session.images, place, volume, session.images.maps(command.container))
        session.images.filled_now = {volume.name for volume in left}
        status = run_one(session, plan_for(session, Call(name, command)))
        session.images.filled_now = set()
        if status != 0:
            remove_paths(session.images, unfinished)
            raise PreparationError(f"the init-command `{name}` exited with status {status}; the volume was not created")
        for volume, place in zip(left, unfinished, strict=True):
            os.rename(place, store.volumes / volume.name)


def _cache_plans(
    session: Session, words: Sequence[str], plans: list[CommandPlan], calls: Sequence[Call], began_ns: int
) -> None:
    """Cache the plans for a warm start."""
    flags, project = session.flags, session.project
    if flags != Flags() or any(plan["socket"] is not None for plan in plans):
        return
    names = {name for call in calls if isinstance(call.command, Command) for name in [call.command.container]}
    files = {**project.watched, **session.images.versions.files.watched}
    links = [str(session.images.store.links / name) for name in names]
    exact = calls[-1].command.options is not None
    plan_cache.save(words, str(project.root), plans, files.items(), links, exact=exact, began_ns=began_ns)
