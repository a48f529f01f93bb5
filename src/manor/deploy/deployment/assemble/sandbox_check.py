"""Check that a release may declare its role, and that the default sandbox allows what it asks for."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.compose.compiler import explain_finding
from manor.deploy.deployment.manifest import FILE
from manor.deploy.deployment.queries import ENABLE, fetch_default_sandbox
from manor.deploy.deployment.release import BuiltRelease
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.processes import ProcessEntry
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.http.client import Client
from manor.lithos.validation import results
from manor.lithos.validation.resolve import resolve_instance
from manor.model.responses import RoleInfo
from manor.model.rules.releases import declared_role
from manor.model.schedule import resolve_text


def is_declarable(agent: Client | Connection, present: RoleInfo) -> bool:
    """Return whether a role's next release declares it, rather than roles.yaml or a custom scheduler."""
    return not _is_declared_elsewhere(present) and fetch_default_sandbox(agent).roles_from_releases


def _is_declared_elsewhere(present: RoleInfo) -> bool:
    is_scheduled = bool(present.version or present.title)  # and not merely left over on some node
    return is_scheduled and present.declared_by != "release"


def check_declarable(agent: Client | Connection, release: BuiltRelease, present: RoleInfo) -> Iterator[Finding]:
    """Refuse a release that has to declare its role but may not, and say if its declaration is ignored."""
    name = release.name
    declares = release.spec.role is not None
    if _is_declared_elsewhere(present):
        if declares:
            notice = f"roles.yaml declares this role, so `role:` in {release.role.release} is ignored"
            yield Finding(Severity.NOTICE, notice, name)
    elif not fetch_default_sandbox(agent).roles_from_releases:
        problem = f"the cluster runs only what its roles.yaml declares; add it there, or run `{ENABLE}`"
        # A custom scheduler may list a role only once it has a release.
        yield Finding(Severity.ERROR if declares else Severity.NOTICE, problem, name)
    elif release.sandbox != name:
        problem = f"only a role in roles.yaml may use another sandbox; remove `sandbox` from {FILE}"
        yield Finding(Severity.ERROR, problem, name)


def check_default_sandbox(agent: Client | Connection, release: BuiltRelease) -> Iterator[Finding]:
    """Apply lithos' own rules here, so that nothing is delivered that the nodes would refuse."""
    default = fetch_default_sandbox(agent)
    if release.name in default.own_sandboxes or (sandbox := default.parse_config()) is None:
        return
    errors = []
    for name, problem, line in sandbox_problems(release, sandbox.for_role(release.name)):
        text = line if release.compose is None else explain_finding(release.compose, name, problem)
        if isinstance(problem, results.AnonymousVolume) and release.compose is None:
            yield Finding(Severity.HAZARD, text, remedy="to discard it, write `!RootDir {}` there")
        elif problem.warning:
            yield Finding(Severity.WARNING, text)
        else:
            errors.append(text)
    yield from sandbox_refusal(release.name, errors)


def sandbox_problems(release: BuiltRelease, sandbox: SandboxConfig) -> Iterator[tuple[str, results.ConfigIssue, str]]:
    """Yield what lithos finds: each time the process, the problem, and a line with its position in the config."""
    for name, entry in _entries(release):
        root = release.root_of(entry.image)
        if root is None:
            continue
        config = release.read_config(root, entry.config)
        instance = InstanceName.parse(f"{release.name}/{'cmd.' if entry.kind == 'Command' else ''}{name}.0")
        for problem in resolve_instance(instance, entry, sandbox, config.value, root)[1]:
            if problem.warning and release.compose is not None and problem.path[:1] == ("volumes",):
                continue  # `volume_notices.py` has said it, before the build
            place = config.at(*problem.path) if problem.file is results.SourceFile.CONTAINER else name
            yield name, problem, f"{place}: {problem.text}"


def sandbox_refusal(name: str, errors: list[str]) -> Iterator[Finding]:
    """Yield one finding with the default sandbox's errors, if there are any."""
    lines = "".join(f"\n    {error}" for error in dict.fromkeys(errors))
    if lines:
        yield Finding(
            Severity.ERROR,
            f"{name} cannot run in the default sandbox:{lines}\n"
            f"To allow more, an administrator runs `manor sandbox allow {name} OPTION` (see its --help), or "
            f"copies /etc/lithos/default-sandbox.yaml to /etc/lithos/sandboxes/{name}.yaml and edits it.",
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
