"""Change one project's sandbox on every node, for `manor sandbox`. This needs root there; no token can do it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from manor.config.findings import warn
from manor.deploy.client.changes import made
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.joining import in_parallel
from manor.deploy.provision.requirements import without_id_mapping
from manor.deploy.provision.revocation import Revocation, is_equivalent, narrow
from manor.deploy.provision.sandbox_text import parse_sandbox, with_options
from manor.host.shell import shell_script
from manor.lithos.process_config import SandboxConfig
from manor.lithos.validation.capabilities import explain_no_effect
from manor.model.allowances import Allowances, format_memory, format_ports

_DEFAULT: Final = "/etc/lithos/default-sandbox.yaml"


def allow(cluster: Cluster, role: str, needed: Allowances, say: Callable[[str], None]) -> None:
    """Widen a role's sandbox on every node.

    Nothing changes unless all can be read and can mount the host paths. Raises ManorError.
    """
    file = _editable_file(cluster, role)
    paths = [word for path in needed.readonly_paths for word in ("r", path)]
    paths += [word for path in needed.writable_paths for word in ("w", path)]

    warnings: set[str] = set()

    def plan(host: Host) -> tuple[Host, str | None]:
        text, place = cluster.remote(host).run(shell_script("sandbox_read"), role, *paths), f"{host.login}:{file}"
        sandbox = parse_sandbox(text, place)
        if sandbox.own_ids and needed.writable_paths:
            _require_writable(cluster, host, needed.writable_paths)
        warnings.update(_useless_grants(sandbox, needed))
        widened = widen(text, place, needed)
        return host, None if widened == text else widened

    changes = {host.login: text for host, text in in_parallel(plan, cluster.file.hosts) if text is not None}
    in_parallel(lambda login: _write(cluster, login, role, changes[login]), changes)
    say(f"changed {file} on {', '.join(changes)}" if changes else f"the sandbox of {role} already allows this")
    for warning in sorted(warnings):
        warn(warning, say=say)
    if changes and needed.set_id:
        say(f"set-id programs work from the next deployment of {role}")


def revoke(cluster: Cluster, role: str, revoked: Revocation, say: Callable[[str], None]) -> dict[str, SandboxConfig]:
    """Narrow a role's sandbox on every node, and return the results by node.

    Nothing changes unless all can be read. A file that then equals the default is removed. Raises ManorError.
    """
    file = _editable_file(cluster, role)
    sandboxes: dict[str, SandboxConfig] = {}

    def plan(host: Host) -> dict[str, str | None]:
        remote, place = cluster.remote(host), f"{host.login}:{file}"
        text, default_text = (
            remote.run(shell_script("sandbox_read"), role),
            remote.run(shell_script("sandbox_read_default")),
        )
        default = parse_sandbox(default_text, f"{host.login}:{_DEFAULT}") if default_text else None
        narrowed = narrow(text, place, revoked, default)
        sandboxes[host.name] = parse_sandbox(narrowed, place)
        is_default = default is not None and is_equivalent(sandboxes[host.name], default)
        return {} if narrowed == text else {host.login: None if is_default else narrowed}

    changes = {login: text for change in in_parallel(plan, cluster.file.hosts) for login, text in change.items()}
    if not changes:
        say(f"the sandbox of {role} has nothing of this to revoke; see `manor sandbox show {role}`")
        return sandboxes
    in_parallel(lambda login: _write(cluster, login, role, changes[login]), changes)
    done = f"changed {file}" if any(changes.values()) else f"{role} has the default sandbox again"
    say(f"{done} on {', '.join(changes)}")
    say("running containers keep their mounts, limits and privileges until they are replaced; deploy or restart them")
    return sandboxes


def _editable_file(cluster: Cluster, role: str) -> str:
    file = f"lithos/sandboxes/{role}.yaml"
    if cluster.file.etc is not None and (source := Path(cluster.file.etc, file)).exists():
        raise SetupFailed(f"{source} defines this sandbox; edit it and run `manor setup`")
    return f"/etc/{file}"


def _write(cluster: Cluster, login: str, role: str, text: str | None) -> None:
    """Write a role's sandbox file on a node, or remove it if `text` is None."""
    subject = f"sandbox on {login}"
    made(subject, f"the sandbox of {role} on {login} may be changed; it is safe to repeat the command")
    if text is None:
        cluster.remote(login).run(shell_script("sandbox_remove"), role)
    else:
        content = text.encode()
        cluster.remote(login).run(shell_script("sandbox_write"), role, str(len(content)), data=content)
    made(subject, f"the sandbox of {role} on {login} is changed")


def _require_writable(cluster: Cluster, host: Host, paths: tuple[str, ...]) -> None:
    if refused := without_id_mapping(cluster.remote(host), paths):
        problem = f"a project cannot write to {refused[0]}, because that filesystem has no id-mapped mounts"
        remedy = "use a directory on ext4, XFS or Btrfs, or allow it with --read-path and mount it with `:ro`"
        raise SetupFailed(f"{host.login}: {problem}; {remedy}")


def _useless_grants(sandbox: SandboxConfig, needed: Allowances) -> list[str]:
    if sandbox.own_ids:
        return list(filter(None, map(explain_no_effect, needed.capabilities)))
    return ["--set-id has no effect without `own-ids: true` in the sandbox; add it there"] if needed.set_id else []


def widen(text: str, file: str, needed: Allowances) -> str:
    """Return a sandbox file that also allows `needed`, keeping its other lines. Raises ManorError."""
    sandbox = parse_sandbox(text, file)
    present = sandbox.allowances
    missing = present.missing(needed)
    changes: dict[str, Any] = {
        "allow-published-ports": missing.ports and [*map(format_ports, (*present.ports, *missing.ports))],
        "capabilities": missing.capabilities and [*present.capabilities, *missing.capabilities],
        "allow-networks": missing.networks and [*present.networks, *missing.networks],
        "readonly-paths": _with_paths(sandbox.readonly_paths, missing.readonly_paths),
        "writable-paths": _with_paths(sandbox.writable_paths, missing.writable_paths),
        "memory-limit": missing.memory and format_memory(missing.memory),
        "pids-limit": missing.pids,
        "allow-host-ports": missing.host_ports and [*present.host_ports, *missing.host_ports],
        "allow-host-network": missing.host_network,
        "direct-ports": missing.direct_ports,
        "allow-set-id": missing.set_id,
    }
    return with_options(text, file, {option: value for option, value in changes.items() if value})


def _with_paths(present: dict[str, str], paths: tuple[str, ...]) -> dict[str, str] | None:
    return present | {path: path for path in paths} if paths else None
