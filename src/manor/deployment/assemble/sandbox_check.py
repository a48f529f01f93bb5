"""Let a release declare its role, and check that the default sandbox allows what it asks for."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from manor.client.connection import Connection
from manor.delivery.progress import Display
from manor.deployment.manifest import FILE
from manor.deployment.queries import ENABLE, fetch_default_sandbox
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.http.client import Client
from manor.lithos.formats.field_types import InstanceName
from manor.lithos.formats.processes import ProcessEntry
from manor.lithos.formats.sandbox import SandboxConfig
from manor.lithos.validation.resolve import resolve_instance
from manor.lithos.validation.results import SourceFile
from manor.model.responses import RoleInfo
from manor.model.rules.releases import declared_role
from manor.model.schedule import resolve_text


def declare_role(
    agent: Client | Connection, release: BuiltRelease, present: RoleInfo, display: Display
) -> BuiltRelease:
    """Let the release declare its role, unless the cluster's own scheduler does. Raises DeployFailed."""
    if not require_declarable(agent, release, present, display.say):
        return release
    release = release.with_spec(release.spec.with_role())
    default = fetch_default_sandbox(agent)
    if release.name not in default.own_sandboxes and (sandbox := default.parse_config()) is not None:
        check_sandbox(release, sandbox.for_role(release.name), display)
    return release


def require_declarable(
    agent: Client | Connection,
    release: BuiltRelease,
    present: RoleInfo,
    say: Callable[[str], None] = lambda _: None,
) -> bool:
    """Return whether the release will declare its role. Raises DeployFailed if it has to, but may not."""
    name = release.name
    declares = release.spec.role is not None
    is_scheduled = bool(present.version or present.title)  # and not merely left over on some node
    if is_scheduled and present.declared_by != "release":
        if declares:
            say(f"{name}: roles.yaml declares this role, so `role:` in {release.role.release} is ignored")
        return False
    if not fetch_default_sandbox(agent).roles_from_releases:
        problem = f"{name}: the cluster runs only what its roles.yaml declares; add it there, or run `{ENABLE}`"
        if declares:
            raise DeployFailed(problem)
        say(problem)  # a custom scheduler may list a role only once it has a release
        return False
    if release.sandbox != name:
        raise DeployFailed(f"{name}: only a role in roles.yaml may use another sandbox; remove `sandbox` from {FILE}")
    return True


def check_sandbox(release: BuiltRelease, sandbox: SandboxConfig, display: Display) -> None:
    """Apply lithos' own rules here, so that nothing is delivered that the nodes would refuse. Raises DeployFailed."""
    errors = []
    for name, entry in _entries(release):
        root = release.root_of(entry.image)
        if root is None:
            continue
        config = release.read_config(root, entry.config)
        instance = InstanceName.parse(f"{release.name}/{'cmd.' if entry.kind == 'Command' else ''}{name}.0")
        for finding in resolve_instance(instance, entry, sandbox, config.value, root)[1]:
            if finding.warning and release.explain is not None and finding.path[:1] == ("volumes",):
                continue  # `volume_notices.py` has said it, before the build
            line = f"{config.at(*finding.path) if finding.file is SourceFile.CONTAINER else name}: {finding.text}"
            if release.explain is not None:
                line = release.explain(name, finding)
            if finding.warning:
                display.say(f"warning: {line}")
            else:
                errors.append(line)
    refuse_sandbox_errors(release.name, errors)


def refuse_sandbox_errors(name: str, errors: list[str]) -> None:
    """Raise DeployFailed with the default sandbox's errors, if there are any."""
    lines = "".join(f"\n    {error}" for error in dict.fromkeys(errors))
    if lines:
        raise DeployFailed(
            f"{name} cannot run in the default sandbox:{lines}\n"
            f"To allow more, an administrator runs `manor sandbox allow {name}`, or "
            f"copies /etc/lithos/default-sandbox.yaml to /etc/lithos/sandboxes/{name}.yaml and edits it."
        )


def _entries(release: BuiltRelease) -> Iterator[tuple[str, ProcessEntry]]:
    """Return the lithos entries that the release will become, with stand-ins for addresses and allocated ports."""
    contents = release.require_runnable()
    role = declared_role(contents.role, contents.daemons, contents.commands)
    for name, process in contents.daemons.items():
        ports = {variable: str(span.first) for variable, span in role.daemons[name].ports.items()}
        yield (
            name,
            ProcessEntry(
                image=process.image,
                config=process.config or "",
                variables=_resolved(role.daemons[name].variables) | ports,
            ),
        )
    for name, process in contents.commands.items():
        yield (
            name,
            ProcessEntry(
                kind="Command",
                image=process.image,
                config=process.config or "",
                variables=_resolved(role.commands[name].variables),
            ),
        )


def _resolved(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: resolve_text(text, lambda _: None) for name, text in variables.items()}
