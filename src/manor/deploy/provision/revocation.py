"""Compute a narrower sandbox file, for `manor sandbox revoke`. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Any

import msgspec

from manor.config.errors import ManorError
from manor.deploy.provision.sandbox_text import parse_sandbox, with_options
from manor.lithos.process_config import SandboxConfig
from manor.model.allowances import Allowances, format_memory, format_ports, subtract_ports


class Revocation(msgspec.Struct, frozen=True, kw_only=True):
    """What to take back. A revoked limit returns to that of the default sandbox."""

    named: Allowances = Allowances()  # its limits are not used
    memory: bool = False
    pids: bool = False
    all_extras: bool = False  # whatever the default sandbox does not allow


def narrow(text: str, file: str, revoked: Revocation, default: SandboxConfig | None) -> str:
    """Return a sandbox file without what is revoked, keeping its other lines. Raises ManorError."""
    text = _without(text, file, revoked.named)
    if not (revoked.memory or revoked.pids or revoked.all_extras):
        return text
    if default is None:
        raise ManorError(f"{file}: the node has no default sandbox to return to; edit this file instead")
    usual, present = default.allowances, parse_sandbox(text, file).allowances
    limits: dict[str, Any] = {}
    if (revoked.memory or revoked.all_extras) and usual.memory and _exceeds(present.memory, usual.memory):
        limits["memory-limit"] = format_memory(usual.memory)
    if (revoked.pids or revoked.all_extras) and usual.pids and _exceeds(present.pids, usual.pids):
        limits["pids-limit"] = usual.pids
    text = with_options(text, file, limits)
    return _without(text, file, present.beyond(usual)) if revoked.all_extras else text


def is_equivalent(one: SandboxConfig, other: SandboxConfig) -> bool:
    """Return whether two sandboxes differ at most in how they write their ports and capabilities."""
    ours, theirs = one.allowances, other.allowances
    respelled = msgspec.structs.replace(
        one, allow_published_ports=other.allow_published_ports, capabilities=other.capabilities
    )
    return respelled == other and ours.covers(theirs) and theirs.covers(ours)


def _exceeds(limit: int | None, usual: int) -> bool:
    return limit is None or limit > usual


def _without(text: str, file: str, revoked: Allowances) -> str:
    sandbox = parse_sandbox(text, file)
    before, after = _remaining_options(sandbox, Allowances()), _remaining_options(sandbox, revoked)
    text = with_options(text, file, {option: value for option, value in after.items() if value != before[option]})
    left = parse_sandbox(text, file).allowances
    _refuse_covered(file, revoked.readonly_paths, left.readonly_paths, "--read-path")
    _refuse_covered(file, (*revoked.readonly_paths, *revoked.writable_paths), left.writable_paths, "--write-path")
    return text


def _remaining_options(sandbox: SandboxConfig, revoked: Allowances) -> dict[str, Any]:
    present = sandbox.allowances
    return {
        "allow-published-ports": [*map(format_ports, subtract_ports(present.ports, revoked.ports))],
        "capabilities": [name for name in present.capabilities if name not in revoked.capabilities],
        "allow-networks": [name for name in present.networks if name not in revoked.networks],
        "readonly-paths": _without_paths(sandbox.readonly_paths, revoked.readonly_paths),
        "writable-paths": _without_paths(sandbox.writable_paths, revoked.writable_paths),
        "allow-host-ports": [port for port in present.host_ports if port not in revoked.host_ports],
        "allow-host-network": present.host_network and not revoked.host_network,
        "direct-ports": present.direct_ports and not revoked.direct_ports,
        "allow-set-id": present.set_id and not revoked.set_id,
    }


def _without_paths(paths: Mapping[str, str], trees: tuple[str, ...]) -> dict[str, str]:
    return {path: source for path, source in paths.items() if not any(map(PurePosixPath(path).is_relative_to, trees))}


def _refuse_covered(file: str, revoked: Iterable[str], trees: tuple[str, ...], flag: str) -> None:
    for path in revoked:
        if tree := next(filter(PurePosixPath(path).is_relative_to, trees), None):
            raise ManorError(f"{file}: {path} would stay allowed through `{flag} {tree}`; revoke that")
