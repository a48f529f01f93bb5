"""Read and cross-check all config files of a machine, and derive the supervisor's desired state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from manor.config.errors import Position
from manor.config.loader import ConfigError, Document, Problem
from manor.host.lithos_files.container import ContainerConfig
from manor.host.lithos_files.field_types import COMMAND_PREFIX, InstanceName, is_below, normal
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.processes import ProcessEntry, ProcessesConfig, entry_of_instance
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.host.lithos_files.state import Record
from manor.lithos import process_config
from manor.lithos.validation.resolve import full_name, has_secrets, image_name_problem, resolve_instance
from manor.lithos.validation.results import Broken, ConfigIssue, DesiredState, Instance, LayerPools, SourceFile
from manor.lithos.validation.sandbox_changes import start_time_settings


@dataclass(slots=True)
class ConfiguredEntry:
    """One entry of a processes file. container is None when the image or its config cannot be had."""

    name: InstanceName  # of instance 0, for messages
    entry: ProcessEntry
    container: Document[ContainerConfig] | None = None
    instances: list[Instance] = field(default_factory=list)
    errors: list[Problem] = field(default_factory=list)
    warnings: list[Problem] = field(default_factory=list)
    has_image: bool = True


@dataclass(slots=True)
class ConfiguredSandbox:
    """A sandbox and its processes. If a document is None, `errors` says why.

    `objections` are errors for lithos_check only; the master runs in spite of them.
    """

    name: str
    document: Document[SandboxConfig] | None = None
    processes: Document[ProcessesConfig] | None = None
    entries: dict[str, ConfiguredEntry] = field(default_factory=dict)
    errors: list[Problem] = field(default_factory=list)
    warnings: list[Problem] = field(default_factory=list)
    objections: list[Problem] = field(default_factory=list)

    @property
    def all_errors(self) -> list[Problem]:
        entries = (problem for entry in self.entries.values() for problem in entry.errors)
        return [*self.errors, *entries, *self.objections]

    @property
    def all_warnings(self) -> list[Problem]:
        return [*self.warnings, *(problem for entry in self.entries.values() for problem in entry.warnings)]


@dataclass(slots=True)
class Configured:
    """All sandboxes by name; error: the directory of them cannot be read."""

    sandboxes: dict[str, ConfiguredSandbox] = field(default_factory=dict)
    error: Problem | None = None

    def differs_only_in_processes(self, other: Configured) -> bool:
        """Return whether both have the same valid sandboxes and processes files, and some entries differ."""
        if any(side.error or any(sandbox.errors for sandbox in side.sandboxes.values()) for side in (self, other)):
            return False
        ours, theirs = self._values(), other._values()
        return ours != theirs and ours[0] == theirs[0] and ours[1].keys() == theirs[1].keys()

    def _values(self) -> tuple[dict[str, SandboxConfig], dict[str, ProcessesConfig]]:
        return (
            {name: sandbox.document.value for name, sandbox in self.sandboxes.items() if sandbox.document},
            {name: sandbox.processes.value for name, sandbox in self.sandboxes.items() if sandbox.processes},
        )


@dataclass(frozen=True, slots=True)
class Alternate:
    """A processes file to validate in place of a sandbox's current one."""

    sandbox: str
    file: str
    text: bytes


def read_configured(places: Places, alternate: Alternate | None = None, *, only: str | None = None) -> Configured:
    """Read all config files, collecting problems instead of raising. `only` limits processes to one sandbox."""
    configured = Configured()
    try:
        names = process_config.active_sandbox_names(places)
    except OSError as error:
        cause = f"cannot read the directory of sandboxes: {error.strerror}"
        text = f"{cause}; check `sandboxes-dir` of {places.config_file}"
        configured.error = Problem(Position(str(places.sandboxes), 1, 1), text, "Decode Error")
        return configured
    if alternate is not None and alternate.sandbox not in names and places.default_sandbox.exists():
        names.append(alternate.sandbox)
    if only is not None and only not in names:
        names.append(only)
    for name in names:
        sandbox = configured.sandboxes[name] = ConfiguredSandbox(name)
        try:
            sandbox.document = process_config.sandbox_of(places, name, warn=sandbox.warnings.append)
        except ConfigError as error:
            sandbox.errors += error.problems
            continue
        if only in (None, name):
            _read_processes(sandbox, places, alternate if alternate and alternate.sandbox == name else None)
    _check_keys(configured.sandboxes.values())
    _check_paths(configured.sandboxes.values())
    if only is None:
        _check_order(configured)
    return configured


def _read_processes(sandbox: ConfiguredSandbox, places: Places, alternate: Alternate | None) -> None:
    file, warn = places.processes_file(sandbox.name), sandbox.warnings.append
    if alternate is None and not file.exists():  # the sandbox runs nothing yet
        return
    try:
        if alternate is not None:
            sandbox.processes = process_config.parse_processes(alternate.text, alternate.file, warn=warn)
        else:
            sandbox.processes = process_config.read_processes(file, warn=warn)
    except ConfigError as error:
        sandbox.errors += error.problems
        return
    for process, entry in sorted(sandbox.processes.value.items()):
        sandbox.entries[process] = _read_entry(sandbox, process, entry)


def _read_entry(sandbox: ConfiguredSandbox, process: str, entry: ProcessEntry) -> ConfiguredEntry:
    assert sandbox.document is not None and sandbox.processes is not None
    limits = sandbox.document.value
    is_command = entry.kind == "Command"
    name = InstanceName(sandbox.name, f"{COMMAND_PREFIX}{process}" if is_command else process, 0)
    configured = ConfiguredEntry(name, entry)
    problem, image = image_name_problem(entry.image, limits.image_dir_levels), Path(limits.image_dir, entry.image)
    if problem is None and not image.is_dir():
        problem = f"image `{entry.image}` does not exist in {limits.image_dir}; deliver it, or name one that is there"
    if problem is not None:
        configured.errors.append(sandbox.processes.problem((process, "image"), problem))
        configured.has_image = False
        return configured
    try:
        configured.container = process_config.read_container(image, entry.config, warn=configured.warnings.append)
    except ConfigError as error:
        configured.errors += (p._replace(text=f"{p.text} (for `{name.entry}`)") for p in error.problems)
        return configured
    for index in range(1) if is_command else entry.indexes:
        name = InstanceName(sandbox.name, name.process, index)
        instance, findings = resolve_instance(name, entry, limits, configured.container.value, image)
        if not configured.instances or instance is None:
            for finding in findings:
                target = configured.warnings if finding.warning else configured.errors
                if (found := locate_finding(finding, sandbox, configured)) not in target:
                    target.append(found)
        if instance is None:
            break
        settings = configured.instances[0].sandbox_settings if configured.instances else start_time_settings(instance)
        configured.instances.append(replace(instance, sandbox_settings=settings))
    return configured


def locate_finding(finding: ConfigIssue, sandbox: ConfiguredSandbox, entry: ConfiguredEntry) -> Problem:
    """Give a finding its file, line and column."""
    document: Document[SandboxConfig] | Document[ProcessesConfig] | Document[ContainerConfig] | None = {
        SourceFile.SANDBOX: sandbox.document,
        SourceFile.PROCESSES: sandbox.processes,
        SourceFile.CONTAINER: entry.container,
    }[finding.file]
    assert document is not None
    text = finding.text if finding.file is SourceFile.PROCESSES else f"{finding.text} (for `{entry.name.entry}`)"
    return document.problem(finding.path, text)


def _check_keys(sandboxes: Iterable[ConfiguredSandbox]) -> None:
    """Refuse a shared key without role binding, which would let a sandbox read another's secrets."""
    holders: dict[Path, list[ConfiguredSandbox]] = {}
    for sandbox in sandboxes:
        if sandbox.document is not None and (key := sandbox.document.value.secrets_private_key) is not None:
            holders.setdefault(Path(key).resolve(), []).append(sandbox)
    for path, sharing in holders.items():
        for holder in sharing:
            assert holder.document is not None
            other = next((other for other in sharing if other is not holder), None)
            if other is None or holder.document.value.role_bound_secrets:
                continue
            text = (
                f"the key {path} is named by sandbox `{other.name}` too; make one for each, or set `role-bound-secrets`"
            )
            problem = holder.document.problem(("secrets_private_key",), text)
            holder.objections.append(problem)
            for entry in holder.entries.values():
                if entry.container is not None and has_secrets(entry.container.value):
                    entry.errors.append(problem)


def _check_paths(sandboxes: Iterable[ConfiguredSandbox]) -> None:
    """Refuse paths inside another sandbox's writable directory, where they could be replaced by symlinks."""
    known = [(sandbox, sandbox.document.value, sandbox.document) for sandbox in sandboxes if sandbox.document]
    for sandbox, limits, document in known:
        for option in ("writable_paths", "readonly_paths"):
            for key, path in getattr(limits, option).items():
                for other, theirs, _ in known:
                    above = (base for base in map(normal, theirs.writable_paths.values()) if base != normal(path))
                    if other is not sandbox and any(is_below(normal(path), base) for base in above):
                        text = f"{path} is in a directory that sandbox `{other.name}` writes to; move it out of there"
                        sandbox.objections.append(document.problem((option, key), text))


# --- `after` must name existing daemons and form no cycle -------------------------------------------------------------


def _check_order(configured: Configured) -> None:
    waits = {
        entry.name.entry: tuple(full_name(sandbox.name, reference) for reference in entry.entry.after)
        for sandbox in configured.sandboxes.values()
        for entry in sandbox.entries.values()
        if entry.entry.kind == "Daemon"
    }
    reported: set[str] = set()
    for name in sorted(waits):
        sandbox, process = configured.sandboxes[name.partition("/")[0]], name.partition("/")[2]
        assert sandbox.processes is not None
        for index, awaited in enumerate(waits[name]):
            if awaited not in waits:
                text = f"`{awaited}` is not a configured Daemon; correct or remove it"
                sandbox.objections.append(sandbox.processes.problem((process, "after", index), text))
        cycle = cycle_through(name, waits)
        if cycle and not reported & set(cycle):  # report each cycle once
            reported |= set(cycle)
            text = f"`after` forms a cycle: {' after '.join(cycle)}; break it somewhere"
            place = (process, "after", waits[name].index(cycle[1]))
            sandbox.objections.append(sandbox.processes.problem(place, text))


def cycle_through(start: str, waits: Mapping[str, Sequence[str]]) -> list[str]:
    """Return a dependency cycle through an entry, including both ends, or an empty list."""
    stack: list[list[str]] = [[start]]
    seen: set[str] = set()
    while stack:
        path = stack.pop()
        for awaited in sorted(waits.get(path[-1], ())):
            if awaited == start:
                return [*path, start]
            if awaited not in seen:
                seen.add(awaited)
                stack.append([*path, awaited])
    return []


# --- for the supervisor -----------------------------------------------------------------------------------------------


def wanted(configured: Configured, records: Iterable[Record]) -> DesiredState:
    """Derive the desired state. A config error never stops a running container."""
    if configured.error is not None:
        return DesiredState(kept=None)
    instances: dict[str, Instance] = {}
    broken: dict[str, Broken] = {}
    kept = set()
    layer_pools = {}
    for sandbox in configured.sandboxes.values():
        if sandbox.document is None or (sandbox.processes is None and sandbox.errors):
            kept.add(sandbox.name)
        elif sandbox.processes is not None and (volumes_dir := sandbox.document.value.volumes_dir) is not None:
            by_size = sorted((entry.entry for entry in sandbox.entries.values()), key=lambda entry: entry.keep_layers)
            sizes = {entry.layer_pool: entry.keep_layers for entry in by_size}
            layer_pools[sandbox.name] = LayerPools(volumes_dir, sizes)
        if sandbox.document is not None and sandbox.processes is None and sandbox.errors:
            instances.update(_by_records(sandbox.name, sandbox.document.value, records))
        for entry in sandbox.entries.values():
            if entry.entry.kind == "Daemon" and not entry.errors:
                instances.update({str(instance.name): instance for instance in entry.instances})
            elif entry.entry.kind == "Daemon":
                for index in entry.entry.indexes:
                    name = InstanceName(sandbox.name, entry.name.process, index)
                    reason = str(entry.errors[0])
                    broken[str(name)] = Broken(entry.entry.image, entry.entry.config, reason, entry.entry.layer_pool)
    return DesiredState(instances=instances, broken=broken, kept=frozenset(kept), layer_pools=layer_pools)


def _by_records(sandbox: str, limits: SandboxConfig, records: Iterable[Record]) -> Iterator[tuple[str, Instance]]:
    """With an invalid processes file, rebuild the instances from their records so that they still restart."""
    for record in records:
        try:
            name = InstanceName.parse(record.name)
            if name.sandbox != sandbox or record.owner != "master":
                continue
            entry = entry_of_instance(record.config)
            if image_name_problem(entry.image, limits.image_dir_levels) is not None:
                continue
            image = Path(limits.image_dir, entry.image)
            instance, _ = resolve_instance(
                name, entry, limits, process_config.read_container(image, entry.config).value, image
            )
        except (ValueError, ConfigError):
            continue  # it runs on like the rest of its sandbox, and is not started again
        if instance is not None:
            yield record.name, instance
