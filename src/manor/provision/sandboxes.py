"""Widen one project's sandbox on every node, for `manor sandbox allow`. This needs root there; no token can do it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import yaml

from manor.config.dialect import LITHOS
from manor.config.loader import load
from manor.lithos.process_config import SandboxConfig
from manor.provision.clusters import Cluster, Host
from manor.provision.errors import SetupFailed
from manor.provision.joining import in_parallel
from manor.verwalter.allowances import Allowances, format_memory, format_ports

# $1: the project. Then the host paths, each after `r` or `w`. lithos refuses a writable path that local users could
# reach, because root in the container could leave a setuid program there.
_READ: Final = """
own="/etc/lithos/sandboxes/$1.yaml"; shift
fail() { echo "$*" >&2; exit 1; }
while [ $# -gt 0 ]; do
    [ -e "$2" ] || fail "$2 does not exist; create it on every node"
    parent=$(dirname "$(realpath "$2")")
    while [ "$1" = w ] && [ -z "$(find "$parent" -maxdepth 0 -user root ! -perm /011)" ]; do
        [ "$parent" != / ] || fail "other users could reach $2; move it below a directory of root with mode 0700"
        parent=$(dirname "$parent")
    done
    shift 2
done
[ -e "$own" ] || own=/etc/lithos/default-sandbox.yaml
[ -e "$own" ] || fail "the project has no sandbox; run manor setup --default-sandbox"
cat "$own"
"""
# $2: the size, because a lost connection looks like the end of the input.
_WRITE: Final = """
cd /etc/lithos/sandboxes
cat > ".$1.new"
[ "$(wc -c < ".$1.new")" = "$2" ]
sync ".$1.new"
mv ".$1.new" "$1.yaml"
systemctl reload lithos
"""


def allow(cluster: Cluster, role: str, needed: Allowances, say: Callable[[str], None]) -> None:
    """Change nothing unless every node can be read and has the host paths. Raises ManorError."""
    file = f"lithos/sandboxes/{role}.yaml"
    if cluster.file.etc is not None and (source := Path(cluster.file.etc, file)).exists():
        raise SetupFailed(f"{source} defines this sandbox; edit it and run `manor setup`")
    paths = [word for path in needed.readonly_paths for word in ("r", path)]
    paths += [word for path in needed.writable_paths for word in ("w", path)]

    def plan(host: Host) -> tuple[Host, str | None]:
        text = cluster.remote(host).run(_READ, role, *paths)
        widened = widen(text, f"{host.login}:/etc/{file}", needed)
        return host, None if widened == text else widened

    def write(login: str) -> None:
        cluster.remote(login).run(_WRITE, role, str(len(changes[login])), data=changes[login])

    changes = {host.login: text.encode() for host, text in in_parallel(plan, cluster.file.hosts) if text is not None}
    in_parallel(write, changes)
    say(f"changed /etc/{file} on {', '.join(changes)}" if changes else f"the sandbox of {role} already allows this")


def widen(text: str, file: str, needed: Allowances) -> str:
    """Return a sandbox file that also allows `needed`, keeping its other lines. Raises ManorError."""
    sandbox = load(text.encode(), file, SandboxConfig, LITHOS).value
    present = Allowances.of(sandbox)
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
    for option, value in changes.items():
        if value:
            text = re.sub(r"\A\ufeff?(# Applies to every role.*\n)?", "", text)
            text = _with_option(text, option, value)
    load(text.encode(), file, SandboxConfig, LITHOS)
    return text


def _with_paths(present: dict[str, str], paths: tuple[str, ...]) -> dict[str, str] | None:
    return present | {path: path for path in paths} if paths else None


def _with_option(text: str, option: str, value: Any) -> str:
    root: Any = yaml.compose(text, yaml.SafeLoader)
    line = f"{json.dumps(option) if root and root.flow_style else option}: {json.dumps(value, ensure_ascii=False)}"
    for key, old in root.value if root else ():
        if key.value.replace("_", "-") == option:
            return f"{text[: key.start_mark.index]}{line}{text[_end_of(old) :]}"
    if root is None or not root.value:
        return f"{line}\n"
    at = root.value[0][0].start_mark
    separator = ", " if root.flow_style else f"\n{' ' * at.column}"
    return f"{text[: at.index]}{line}{separator}{text[at.index :]}"


def _end_of(node: Any) -> int:
    """A block collection ends only at the next key, which would take the comments before that key with it."""
    if isinstance(node, yaml.ScalarNode) or node.flow_style:
        return int(node.end_mark.index)
    return _end_of(node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1])
