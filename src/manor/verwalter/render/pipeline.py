"""Render one role: read, render and validate everything, then run the render files' commands in order.

    variables, schedule --templates--> private files --commands--> the machine

Errors in variables, templates, render files or limits are found before the first command runs.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import pwd
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.config.dialect import VERWALTER
from manor.config.errors import ConfigError, Position
from manor.config.loader import load_file
from manor.host.kernel.files import remove_tree
from manor.verwalter.render.commands import AnyCommand, Task, UnknownName, expand, signature
from manor.verwalter.render.errors import BadInput, BadTemplate, BadTemplateName, CommandFailed
from manor.verwalter.render.limits import Limits
from manor.verwalter.render.protocol import (
    OTHERS,
    PENDING,
    REMOVE_SUFFIX,
    RENDER_SUFFIX,
    ROLE_NAME,
    resolve_addresses,
    template_problem,
)
from manor.verwalter.render.templates import SUFFIX, ScheduleLookups, Templates, template_files

SECRET_SUFFIX: Final = f".secret{SUFFIX}"
PRIVATE_PREFIX: Final = "verwalter-render."  # then the pid
OWN_NAMES: Final = ("role", "node", "deployment_id", "template_dir")


class RenderFile(msgspec.Struct, frozen=True, kw_only=True):
    """The format of `*.render.yaml`."""

    templates: dict[str, str] = {}
    commands: tuple[AnyCommand, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """One role to render."""

    role: str
    deployment: str
    variables: Mapping[str, Any]
    asked: ScheduleLookups
    template_dir: Path
    root: Path  # links among the templates must not lead out of it
    limits: Limits
    output: int  # descriptor
    command_timeout_s: float = 120.0
    dry_run: bool = False
    known_text: str = ""  # hash of the last success: unchanged output runs no commands
    # For each `!Condition` and directory: the signature that it last saw, or PENDING.
    earlier_baselines: Mapping[str, str] = field(default_factory=dict)  # after a failed or interrupted attempt
    baselines: dict[str, str] = field(default_factory=dict)  # filled in for the next attempt, even if this one fails


@dataclass(frozen=True, slots=True)
class _Ready:
    """A render file whose templates are rendered and whose commands are checked."""

    name: str
    path: Path
    file: RenderFile
    names: dict[str, str]
    shown: str


def remove_abandoned_directories() -> None:
    """Remove the rendered files of processes that were killed. They may hold secrets."""
    for path in Path(tempfile.gettempdir()).glob(f"{PRIVATE_PREFIX}*.*"):
        if not Path("/proc", path.name.split(".")[1]).exists():
            with contextlib.suppress(OSError):  # it is another user's
                remove_tree(path)


def check_names(variables: Mapping[str, Any]) -> None:
    """Validate the `role` and `template` variables. Raises BadInput, BadTemplateName."""
    role = variables.get("role")
    if not isinstance(role, str):
        raise BadInput("`role` is missing in the variables, or not a string")
    if not ROLE_NAME.fullmatch(role):
        raise BadInput("bad role name")
    if problem := template_problem(variables.get("template")):
        raise BadTemplateName(problem)


def render_role(work: Work) -> str:
    """Render, run the commands if the output changed, and return the output's hash.

    Raises RenderFailed; only CommandFailed can have changed the machine.
    """
    if not work.template_dir.is_dir():
        raise BadTemplate(f"{work.template_dir}: no such template directory")
    templates = Templates(work.template_dir, work.root)
    with tempfile.TemporaryDirectory(prefix=f"{PRIVATE_PREFIX}{os.getpid()}.") as private:
        ready = list(_prepared(work, templates, Path(private)))
        texts = "".join(f"{render_file.path.read_text()}\0{render_file.shown}\0" for render_file in ready)
        digest = hashlib.sha256(texts.encode(errors="replace")).hexdigest()
        if digest == work.known_text:
            return digest
        _give_to(work.limits.run_as, Path(private))
        for render_file in ready:
            _execute(work, render_file)
    return digest


def _prepared(work: Work, templates: Templates, private: Path) -> Iterator[_Ready]:
    suffix = REMOVE_SUFFIX if work.variables.get("removed") is True else RENDER_SUFFIX
    found = [name for name in template_files(work.template_dir, work.root) if name.endswith(suffix)]
    if not found:
        raise BadTemplate(f"{work.template_dir}: no `*{suffix}`; a template directory has at least one")
    variables = resolve_addresses(work.variables, work.asked.address)
    own = (work.role, str(work.variables.get("node", "")), work.deployment, str(work.template_dir))
    for place, name in enumerate(found):
        path = work.template_dir / name
        try:
            document = load_file(path, RenderFile, VERWALTER)
        except ConfigError as error:
            raise BadTemplate(str(error)) from error
        names = dict(zip(OWN_NAMES, own, strict=True))
        shown = []
        for number, (key, template) in enumerate(sorted(document.value.templates.items())):
            inside = os.path.normpath(os.path.join(os.path.dirname(name), template))
            if inside not in templates:
                raise BadTemplate(f"{document.at('templates', key)}: no template `{inside}` here")
            text = templates.render(inside, variables, work.asked)
            target = private / f"{place}.{number}" / Path(template).name.removesuffix(SUFFIX)
            target.parent.mkdir(mode=0o700)
            target.write_bytes(text.encode())
            names[f"files.{key}"] = str(target)
            shown.append(_shown(inside, text))
        _check(document.value, names, work.limits, lambda at, document=document: document.at("commands", at))
        yield _Ready(name, path, document.value, names, "\n".join(shown))


def _check(file: RenderFile, names: Mapping[str, str], limits: Limits, at: Any) -> None:
    """Check for unknown names and forbidden commands before any command runs."""
    for number, command in enumerate(file.commands):
        position: Position = at(number)
        try:
            for text in command.texts():
                expand(text, names)
        except UnknownName as error:
            raise BadTemplate(f"{position}: {error}") from error
        if refusal := command.refusal(names, limits):
            raise CommandFailed(f"{position}: {refusal}")


def _execute(work: Work, ready: _Ready) -> None:
    watched = []
    for number, command in enumerate(ready.file.commands):
        directories = [expand(text, ready.names) for text in command.directories()]
        watched.append({f"{ready.name} {number} {path}": path for path in directories})
    if not work.dry_run:
        _record_baselines(work, {key: path for paths in watched for key, path in paths.items()})
    task = Task(
        role=work.role,
        deployment=work.deployment,
        names=ready.names,
        directory=ready.path.parent,
        dry_run=work.dry_run,
        output=work.output,
        timeout_s=work.command_timeout_s,
        limits=work.limits,
        before={},
    )
    task.say(f"--- {ready.name}\n{ready.shown}")
    for command, paths in zip(ready.file.commands, watched, strict=True):
        before = {path: work.baselines.get(key, PENDING) for key, path in paths.items()}
        command.execute(replace(task, before=before))
        work.baselines.update({key: before[path] for key, path in paths.items()})


def _record_baselines(work: Work, watched: Mapping[str, str]) -> None:
    """Record the signatures of the watched directories.

    If a directory has changed since its condition last saw it, the condition must run, whatever is written next.
    """
    found = {path: signature(Path(path)) for path in set(watched.values())}
    for key, path in watched.items():
        earlier = work.earlier_baselines.get(key) or work.earlier_baselines.get(OTHERS)
        work.baselines[key] = found[path] if earlier in (None, found[path]) else PENDING


def _shown(template: str, text: str) -> str:
    """Format a rendered file as a block of the log; of a secret one, show only its size and hash."""
    if template.endswith(SECRET_SUFFIX):
        text = f"({len(text.encode())} bytes, SHA-256 {hashlib.sha256(text.encode()).hexdigest()})"
    end = "" if text.endswith("\n") or not text else "\n"
    return f"+++ {template}\n{text}{end}+++"


def _give_to(user: str | None, private: Path) -> None:
    """Give the rendered files to the `run-as` user. Directories stay root's, so no file can be swapped for a
    symlink.
    """
    if user is None or os.geteuid() != 0:
        return
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise BadInput(f"`run-as: {user}`: no such user") from None
    for path in (private, *private.rglob("*")):
        if path.is_dir():
            path.chmod(0o711)
        else:
            path.chmod(0o600)
            os.chown(path, account.pw_uid, account.pw_gid)


# Static checks for `verwalter --check`.


def template_problems(templates: Path) -> Iterator[str]:
    """Yield a line for each problem in the directories below `templates/` that hold render files."""
    for folder, folders, names in os.walk(templates, followlinks=True):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        if any(name.endswith((RENDER_SUFFIX, REMOVE_SUFFIX)) for name in names):
            folders.clear()
            yield from _problems(Path(folder), templates)


def _problems(directory: Path, root: Path) -> Iterator[str]:
    try:
        parsed = Templates(directory, root)
        for name in template_files(directory, root):
            if not name.endswith((RENDER_SUFFIX, REMOVE_SUFFIX)):
                continue
            document = load_file(directory / name, RenderFile, VERWALTER)
            for key, template in document.value.templates.items():
                if os.path.normpath(os.path.join(os.path.dirname(name), template)) not in parsed:
                    yield f"{document.at('templates', key)}: no template `{template}` here"
            names = dict.fromkeys((*OWN_NAMES, *(f"files.{key}" for key in document.value.templates)), "/x")
            _check(document.value, names, Limits(), lambda at, document=document: document.at("commands", at))
    except (BadTemplate, CommandFailed, ConfigError) as error:
        yield from str(error).splitlines()
