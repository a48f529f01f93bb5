"""The checks of a Compose project, in the order in which a deployment runs them.

The compiler has checked the sandbox's allowances, ports, domains, secrets and external volumes already.
"""

from __future__ import annotations

from collections.abc import Container, Iterator

from msgspec.structs import replace

from manor.config.errors import visible
from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.compose.compiler import CompiledProject, explain_finding
from manor.deploy.compose.mount_notices import describe_guesses
from manor.deploy.compose.orphans import describe_orphans, volume_conflicts
from manor.deploy.compose.parser.model import Project, from_disk
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.deployment.assemble.compilation import Compilation
from manor.deploy.deployment.assemble.formats import describe_new_behavior
from manor.deploy.deployment.assemble.hostnames import describe_kept_hostnames
from manor.deploy.deployment.assemble.preflight import COMPOSE_KEYS, check_declaration, find_obstacles
from manor.deploy.deployment.assemble.sandbox_check import sandbox_refusal
from manor.deploy.deployment.assemble.shared_secrets import find_shared_secrets
from manor.deploy.deployment.assemble.shipped_notices import check_shipped_files
from manor.deploy.deployment.assemble.volume_notices import (
    ExpectedVolumes,
    check_built_volumes,
    check_expected_volumes,
    check_spread_replicas,
)
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.queries import fetch_default_sandbox, fetch_role
from manor.deploy.deployment.release import BuiltRelease
from manor.lithos.validation.resolve import sandbox_findings
from manor.model.release import ReleaseSpec


def check_running_release(compiled: Compilation) -> Iterator[Finding]:
    """Say what happens to a release in the first container format, and to the services that the file no longer has."""
    if changes := describe_new_behavior(compiled.facts.running):
        yield Finding(Severity.NOTICE, changes, compiled.name)
    orphans = compiled.native.orphans
    if not orphans:
        return
    fate = "stop them with --remove-orphans"
    if compiled.options.remove_orphans:
        fate = "will be stopped; volumes are kept"
        if "commands" in orphans.values():
            fate += "; a job finishes its present run, unless you end that with `manor stop JOB`"
    for line in describe_orphans(compiled.project, orphans):
        yield Finding(Severity.NOTICE, f"{line} ({fate})", compiled.name)


def check_mounts(compiled: Compilation, expected: ExpectedVolumes) -> Iterator[Finding]:
    """Check the volumes as far as the file and the images' metadata tell."""
    native = compiled.native
    daemons = {}
    for name, daemon in native.spec.daemons.items():
        # This daemon is an orphan, which the Compose file does not define.
        if name not in expected:
            continue
        volumes = expected[name].values()
        named = [one for volume in volumes if not volume.ship for one in volume.names]
        shipped = [volume.name for volume in volumes if volume.name and volume.ship]
        daemons[name] = replace(daemon, named_volumes=named, shipped_volumes=shipped)
    preview = ReleaseSpec(daemons=daemons)
    yield from check_shared_volumes(compiled, preview)
    for guess in describe_guesses(compiled.project, native.sources):
        yield Finding(Severity.NOTICE, guess)
    yield from check_expected_volumes(compiled.project, native, expected, _known_volumes(compiled))
    yield from _check_hostnames(compiled, preview)


def check_shared_volumes(compiled: Compilation, release: ReleaseSpec) -> Iterator[Finding]:
    """Refuse a renamed service that could run beside its former self on a volume."""
    facts = compiled.facts
    for conflict in volume_conflicts(release, facts.running, compiled.native.orphans, facts.stored.volumes or ()):
        if not compiled.options.remove_orphans:
            yield Finding(Severity.ERROR, f"{conflict}; deploy with --remove-orphans, which stops the old one first")


def check_cluster(connection: Connection, project: Project, native: CompiledProject) -> Iterator[Finding]:
    """Refuse what the nodes, their storage or the default sandbox cannot provide."""
    places = {name: project.at("volumes", name, "x-manor") for name in native.spec.declared("volumes")}
    yield from check_declaration(connection, native.name, native.spec, places)
    if fetch_role(connection, native.name).is_in_roles_file:
        return
    default = fetch_default_sandbox(connection)
    if native.name in default.own_sandboxes or (sandbox := default.parse_config()) is None:
        return
    errors = [
        explain_finding(project, service, finding)
        for service, config in native.configs.items()
        for finding in sandbox_findings(config, sandbox)
    ]
    yield from sandbox_refusal(native.name, errors)


def describe_unplaceable(connection: Connection, project: Project, native: CompiledProject) -> list[str]:
    """Return a line for each service that cannot be placed."""
    present = fetch_role(connection, native.name)
    if present.is_in_roles_file:
        return []
    hosts = {
        service: {present.volumes[name] for name in mounts.named_volumes if name in present.volumes}
        for service, mounts in native.mounts.items()
    }
    return [
        f"{project.at('services', service, *COMPOSE_KEYS[obstacle.option])}: {service}: {obstacle.text}"
        for service, obstacle in find_obstacles(connection, native.name, native.spec.role or {}, hosts)
    ]


def check_env_files(project: Project, options: DeployOptions, deployed: Container[str]) -> Iterator[Finding]:
    """Name the env files, and find another environment's secrets among them."""
    # A project that is not read from disk has its own variables, which are stored in the cluster.
    if project.file_source is not from_disk:
        return
    if files := dict.fromkeys(shown_path(file) for file in project.env_files):
        yield Finding(Severity.NOTICE, visible(f"variables are read from {', '.join(files)}"), project.name)
    if shared := find_shared_secrets(project, options, deployed):
        yield Finding(Severity.HAZARD if shared.is_hazard else Severity.WARNING, shared.message)


def check_built_mounts(compiled: Compilation, release: BuiltRelease) -> list[Finding]:
    """Return what the built images add to the findings of `check_mounts`."""
    running = compiled.facts.running
    existing = compiled.facts.stored.volumes or ()
    is_cluster = len(compiled.facts.node_architectures) > 1
    findings = [
        *check_built_volumes(compiled.project, release, _known_volumes(compiled)),
        *(check_spread_replicas(compiled.project, release, running, existing) if is_cluster else ()),
        *check_shipped_files(release, compiled.native.sources, running, existing),
        *_check_hostnames(compiled, release.spec),
    ]
    return [finding for finding in findings if finding not in compiled.announced]


def _known_volumes(compiled: Compilation) -> set[str]:
    """Return the volumes that need no announcement. Those of which each node has its own are not listed as existing."""
    return {*(compiled.facts.stored.volumes or ()), *compiled.facts.running.named_volumes}


def _check_hostnames(compiled: Compilation, release: ReleaseSpec) -> Iterator[Finding]:
    for notice in describe_kept_hostnames(release, compiled.facts.running):
        yield Finding(Severity.NOTICE, notice, compiled.name)
