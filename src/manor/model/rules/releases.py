"""Roles declared by their releases: the `role:` section of `runtime/ROLE/VERSION.yaml`.

It has the schema of a role in `roles.yaml`. Anyone who may deploy can write it, so it may not reach beyond the role:
no template (templates run commands as root), no other sandbox, no other role.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from manor.config.dialect import VERWALTER
from manor.config.errors import ConfigError
from manor.config.loader import load
from manor.model.declaration import Command, Daemon, Pin, Role
from manor.model.ingress.routes import HOST_MODE_SUFFIX
from manor.model.release import ReleaseSpec
from manor.model.rules.nodes import Node
from manor.model.schedule import ENTRY_SUFFIX, found_at
from manor.model.versions import Versions


def declared_role(declaration: Any, daemons: Iterable[str], commands: Iterable[str]) -> Role:
    """Parse a `role:` section. Daemons and commands that it does not mention get the defaults. Raises ConfigError."""
    role = _parse(json.dumps(declaration, sort_keys=True, ensure_ascii=False))
    return msgspec.structs.replace(
        role,
        daemons=dict.fromkeys(sorted(daemons), Daemon()) | role.daemons,
        commands=dict.fromkeys(sorted(commands), Command()) | role.commands,
    )


def preload_role_readers() -> None:
    """Build the readers of a usual `role:` section before the worker forks, or every round would build them."""
    declared_role({"daemons": {"any": {"placement": {}}}, "update": {}}, (), ())


@functools.lru_cache(maxsize=1024)  # most releases of a role declare the same
def _parse(text: str) -> Role:
    return load(text.encode(), "role", Role, VERWALTER).value


def for_older_clients(declaration: Any) -> Any:
    """Return a valid `role:` section without `volumes`, host mode and three route options, as a slot stores it.

    `role_of` recognises a stored slot's release by this form, so it must not change.
    """
    declaration = {option: value for option, value in declaration.items() if option != "volumes"}
    daemons = dict(declaration.get("daemons") or {})
    for name, daemon in daemons.items():
        if isinstance(routes := found_at(daemon, "routes"), list):
            kept = [
                {key: value for key, value in route.items() if key not in ("compress", "scheme", "sticky")}
                for route in routes
            ]
            daemons[name] = daemon | {"routes": kept}
        if isinstance(published := found_at(daemon, "publish"), list):
            daemons[name] = daemons[name] | {"publish": [text.removesuffix(HOST_MODE_SUFFIX) for text in published]}
    return declaration | {"daemons": daemons} if daemons else declaration


def declaration_problems(role: Role, release: ReleaseSpec) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield what a release may not declare, and names that it does not contain, by option path."""
    for field in ("template", "sandbox", "runtime", "vars", "with_"):
        if getattr(role, field) != getattr(Role(), field):
            option = field.rstrip("_")
            yield (option,), f"a release may not set `{option}`; an administrator can declare the role in roles.yaml"
    if isinstance(role.version, Pin):
        yield ("version",), "a release may not pin a version; write `manual` or `latest`"
    mounted = {name for one in (*release.daemons.values(), *release.commands.values()) for name in one.named_volumes}
    mounted.update(*(daemon.volumes for daemon in role.daemons.values()))
    for option, names in (("backups", role.backups.keys()), ("volumes", role.volumes.keys())):
        for name in sorted(names - mounted):
            yield (option, name), f"nothing in the release mounts a volume `{name}`"
    for kind in ("daemons", "commands"):
        contained = getattr(release, kind)
        for name in sorted(getattr(role, kind).keys() - contained.keys()):
            yield (kind, name), f"the release has no `{name}`; its {kind} are: {', '.join(contained) or 'none'}"


def takeover_problem(name: str, nodes: Iterable[Node]) -> str | None:
    """Return why a new role may not use its sandbox: that runs processes which this scheduler did not name."""
    for node in nodes:
        for instance in node.instances or ():
            if instance.startswith(f"{name}/") and not re.search(rf"/cmd\.|{ENTRY_SUFFIX}\.[0-9]+\Z", instance):
                return f"its sandbox already runs {instance} on {node.host}; choose another name"
    return None


def declaring_versions(versions: Versions) -> Versions:
    """Return the same versions, with those that lack a valid `role:` section marked as bad."""
    found = Versions(bad=dict(versions.bad), architectures=versions.architectures)
    for name, release in versions.usable.items():
        if problem := _problem(release):
            found.bad[name] = problem
        else:
            found.usable[name] = release
    return found


def _problem(release: ReleaseSpec) -> str | None:
    if not isinstance(release.role, dict):
        return "it has no `role:` mapping, and roles.yaml does not declare the role"
    try:
        role = declared_role(release.role, (), ())
    except ConfigError as error:
        return f"role: {error.problems[0].text}"
    return next((f"role: {text}" for _, text in declaration_problems(role, release)), None)
