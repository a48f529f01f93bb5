"""Resolve a sandbox, a processes entry and a container config into an instance, or into errors.

Nothing here does I/O. Checks that need the host are in `image.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.sysctls import is_network_sysctl
from manor.host.lithos_files.container import (
    ContainerConfig,
    DataVolume,
    ImagePath,
    Probe,
    Readonly,
    SecretFile,
    Secrets,
    capability_names,
)
from manor.host.lithos_files.field_types import (
    COMMAND_PREFIX,
    ID_MAX,
    IdMapEntry,
    InstanceName,
    OptionPath,
    Span,
    contains,
    is_below,
    normal,
    shown,
)
from manor.host.lithos_files.processes import ProcessEntry
from manor.host.lithos_files.sandbox import OWN_IDS_COUNT, SandboxConfig
from manor.lithos.validation import variables
from manor.lithos.validation.ports import descriptor_findings, is_port, ports
from manor.lithos.validation.results import (
    OWN_ROOT_CAPABILITIES,
    ConfigIssue,
    Identity,
    Instance,
    Port,
    ResolvedProbe,
    container,
    sandbox,
)
from manor.lithos.validation.volumes import planned_volumes, with_own_volumes

DEFAULT_INTERVAL_S: Final = {"readiness": 1.0, "health": 5.0}

# Validation allocates nothing, so `own-ids` gets this unprivileged placeholder until `instance/own_ids.py` replaces it.
_UNALLOCATED_IDS: Final = (IdMapEntry(inside=0, outside=ID_MAX - OWN_IDS_COUNT, count=OWN_IDS_COUNT),)
_ALL_OWN_IDS: Final = (Span(0, OWN_IDS_COUNT - 1),)


def resolve_instance(
    name: InstanceName, entry: ProcessEntry, limits: SandboxConfig, config: ContainerConfig, image: Path
) -> tuple[Instance | None, list[ConfigIssue]]:
    """Return the instance and its warnings, or None and at least one error."""
    entry_name = name.process.removeprefix(COMMAND_PREFIX)  # a daemon's name never has this prefix
    config = with_own_volumes(config, name)
    fill_in = variables.substitution(config, entry.variables, str(name), entry.config)
    limits = _with_chosen_network(config, limits)
    findings = [
        *_kind_findings(entry, config),
        *variables.value_findings(config, entry.variables, entry_name),
        *standalone_findings(config),
        *sandbox_findings(config, limits),
    ]
    who, who_findings = identity(config, limits)
    port_list, port_findings = ports(config, limits, entry.variables, fill_in, entry_name)
    findings += [*who_findings, *port_findings, *_probe_findings(config, port_list, entry, fill_in)]
    if who is None:
        return None, findings
    volumes, volume_findings = planned_volumes(config, limits, who, name)
    findings += volume_findings
    if any(not finding.warning for finding in findings):
        return None, findings
    instance = Instance(
        name=name,
        config=entry.instance_config,
        entry=entry,
        container=config,
        limits=limits,
        image=image,
        identity=who,
        arguments=tuple(map(fill_in, config.arguments)),
        environ=tuple((key, fill_in(text)) for key, text in config.environ.items() if not variables.is_pid(text)),
        pid_variables=tuple(key for key, text in config.environ.items() if variables.is_pid(text)),
        ports=port_list,
        volumes=volumes,
        readiness=_resolve_probe("readiness", config.readiness, fill_in),
        health=_resolve_probe("health", config.health, fill_in),
        after=tuple(full_name(name.sandbox, reference) for reference in entry.after),
    )
    return instance, findings


def sandbox_findings(config: ContainerConfig, limits: SandboxConfig) -> list[ConfigIssue]:
    """Return the errors that depend on neither the image's user nor the processes entry."""
    return [*_secret_findings(config, limits), *_limit_findings(config, _with_chosen_network(config, limits))]


def _with_chosen_network(config: ContainerConfig, limits: SandboxConfig) -> SandboxConfig:
    is_on_host = config.host_network and limits.allow_host_network
    return msgspec.structs.replace(limits, network="host") if is_on_host else limits


def full_name(sandbox_name: str, reference: str) -> str:
    """Expand an `after` reference to SANDBOX/NAME."""
    return reference if "/" in reference else f"{sandbox_name}/{reference}"


def standalone_findings(config: ContainerConfig) -> list[ConfigIssue]:
    """Check a container config on its own, as `lithos_check --check-container` does."""
    return [*variables.reference_findings(config), *descriptor_findings(config), *_option_findings(config)]


def image_name_problem(image: str, levels: int) -> str | None:
    """Check that an image name is a plain relative path of `levels` components."""
    parts = image.split("/")
    if image.startswith("/"):
        return f"image `{image}` is absolute; write its name below the sandbox's `image-dir`"
    if any(part in ("", ".", "..") for part in parts):
        return f"image `{image}` has an empty, `.` or `..` component; write a plain name below `image-dir`"
    if len(parts) != levels:
        return f"image `{image}` has {len(parts)} components; `image-dir-levels` of the sandbox asks for {levels}"
    return None


# --- user and groups must be allowed and mapped by the sandbox --------------------------------------------------------


def identity(config: ContainerConfig, limits: SandboxConfig) -> tuple[Identity | None, list[ConfigIssue]]:
    """Return the identity of a process, or None with at least one error among the findings."""
    users, groups, uid_map, gid_map = limits.allow_users, limits.allow_groups, limits.uid_map, limits.gid_map
    uid = _chosen(config.user_id, limits.default_user, users)
    gid = _chosen(config.group_id, limits.default_group, groups) or 0
    if limits.own_ids:
        uid, users, groups = uid or 0, users or _ALL_OWN_IDS, groups or _ALL_OWN_IDS
        uid_map = gid_map = _UNALLOCATED_IDS
    findings = [
        *_id_findings("user", uid, users, uid_map, ("user_id",)),
        *_id_findings("group", gid, groups, gid_map, ("group_id",)),
    ]
    for index, group in enumerate(config.supplementary_groups):
        findings += _id_findings("group", group, groups, gid_map, ("supplementary_groups", index))
    if findings or uid is None:
        return None, findings
    return Identity(uid, gid, tuple(e.to_range() for e in uid_map), tuple(e.to_range() for e in gid_map)), findings


def _chosen(wanted: int | None, default: int | None, allowed: Sequence[Span]) -> int | None:
    """Return the id that the image requests, else the sandbox's default, else the only allowed id."""
    only = allowed[0].low if len(allowed) == 1 and allowed[0].low == allowed[0].high else None
    return next((number for number in (wanted, default, only) if number is not None), None)


def _id_findings(
    kind: str, number: int | None, allowed: Sequence[Span], id_map: Sequence[IdMapEntry], option: OptionPath
) -> Iterator[ConfigIssue]:
    if number is None:
        yield container((), f"no {kind} id; give `{kind}-id` here or `default-{kind}` in the sandbox")
        return
    if not allowed:
        yield sandbox((), f"`allow-{kind}s` is empty; nothing can start without allowed ids")
    elif not contains(allowed, number):
        yield container(option, f"{kind} id {number} is not allowed; the sandbox allows {shown(allowed)}")
    if id_map and not any(entry.inside <= number < entry.inside + entry.count for entry in id_map):
        yield container(option, f"{kind} id {number} is not mapped by the sandbox's id map")


# --- options that must fit each other ---------------------------------------------------------------------------------


def _kind_findings(entry: ProcessEntry, config: ContainerConfig) -> Iterator[ConfigIssue]:
    if config.kind not in (entry.kind, "CommandOrDaemon"):
        yield container(
            "kind", f"this is a {config.kind}, the processes file wants a {entry.kind}; `CommandOrDaemon` fits both"
        )


def has_secrets(config: ContainerConfig) -> bool:
    return bool(config.secret_environ or config.secret_arguments) or any(
        isinstance(volume, Secrets | SecretFile) for volume in config.volumes.values()
    )


def _secret_findings(config: ContainerConfig, limits: SandboxConfig) -> Iterator[ConfigIssue]:
    if has_secrets(config) and limits.secrets_private_key is None:
        yield sandbox((), "there are secrets and no key to decrypt them; add `secrets-private-key`")


def _limit_findings(config: ContainerConfig, limits: SandboxConfig) -> Iterator[ConfigIssue]:
    """Refuse what exceeds the sandbox, naming the line that would allow it."""
    for option in ("writable_root", "pid_1"):
        if getattr(config, option) and not limits.own_ids:
            yield container(option, f"`{option.replace('_', '-')}` needs `own-ids: true` in the sandbox; add it there")
    may_choose_user = limits.own_ids and not (limits.allow_users or limits.allow_groups)
    for option, hooks in (("post_start", config.post_start), ("pre_stop", config.pre_stop)):
        if not may_choose_user and any(hook.user for hook in hooks):
            yield container(option, "a hook's `user` needs a sandbox with `own-ids` that allows all ids; remove it")
    if config.host_network and limits.network != "host":
        yield container("host_network", "the sandbox does not allow this; set `allow-host-network: true` there")
    if config.shared_network and limits.network == "bridged":
        yield container("shared_network", "`shared-network` needs `network: routed` in the sandbox; set it there")
    for name in filter(is_network_sysctl, config.sysctls) if limits.network == "host" else ():
        yield container(("sysctls", name), f"the sandbox uses the node's network, so set `{name}` on the node")
    allowed = {*limits.kept_capabilities, *(OWN_ROOT_CAPABILITIES if limits.own_ids else ())}
    if missing := capability_names(config.add_capabilities) - allowed:
        line = f"capabilities: [{', '.join(sorted({*limits.kept_capabilities, *missing}))}]"
        yield container("add_capabilities", f"the sandbox does not allow this; remove it, or set `{line}` there")
    for option in ("memory_limit", "writable_root_size", "pids_limit"):
        requested, most = getattr(config, option), getattr(limits, option)
        if requested is not None and most is not None and requested > most:
            line = f"{option.replace('_', '-')}: {requested}"
            yield container(option, f"the sandbox allows {most}; request less, or set `{line}` in the sandbox")


def _option_findings(config: ContainerConfig) -> Iterator[ConfigIssue]:
    if config.kind == "Daemon" and config.interactive:
        yield container("interactive", "`interactive` is for Commands and is ignored here", warning=True)
    if config.kind == "Command" and config.restart_process_only:
        yield container("restart_process_only", "`restart-process-only` is for Daemons, ignored here", warning=True)
    if config.health is not None and config.health.notify is not None and config.readiness is None:
        text = "a `notify` probe for health counts from the start; add `readiness: {notify: systemd}`"
        yield container("health", text, warning=True)
    for option, probe in config.probes:
        if probe.file is not None and not _is_on_writable_volume(config, probe.file):
            yield container(
                (option, "file"), f"`{probe.file}` is not on a writable volume, so the process cannot create it"
            )


def _is_on_writable_volume(config: ContainerConfig, path: str) -> bool:
    points = [(normal(key), volume) for key, volume in config.volumes.items()]
    above = [(key, volume) for key, volume in points if is_below(normal(path), key)]
    if not above:
        return config.writable_root
    volume = max(above, key=lambda item: len(item[0]))[1]
    return not (
        volume.read_only
        if isinstance(volume, DataVolume)
        else isinstance(volume, Readonly | Secrets | SecretFile | ImagePath)
    )


def _probe_findings(
    config: ContainerConfig, held: tuple[Port, ...], entry: ProcessEntry, fill_in: Callable[[str], str]
) -> Iterator[ConfigIssue]:
    held_ports = {port.address.port for port in held}
    for option, probe in config.probes:
        text = "" if probe.port is None else fill_in(probe.port)
        path = (option, *probe.port_path)
        if not text or "@{" in text:
            continue  # no port, or an unknown variable that is already reported
        if not is_port(text):
            yield container(path, f"port {text} does not exist; ports are 1..65535")
        elif int(text) in held_ports and probe.tcp is not None:
            yield container(
                path, f"port {text} is a socket held by lithos: it accepts without the process; use `notify`"
            )
        elif int(text) in held_ports and entry.instances > 1:
            yield container(path, f"port {text} is shared by {entry.instances} instances, any may answer; use `notify`")


def _resolve_probe(option: str, probe: Probe | None, fill_in: Callable[[str], str]) -> ResolvedProbe | None:
    if probe is None:
        return None
    port = None if probe.port is None else int(fill_in(probe.port))
    return ResolvedProbe(probe=probe, port=port, interval_s=probe.interval or DEFAULT_INTERVAL_S[option])
