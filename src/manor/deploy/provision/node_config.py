"""Build each node's `on_node.Request`, validate it, and send it."""

from __future__ import annotations

import base64
import io
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from manor.deploy.provision.calls import Call
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import SetupFailed, refuse_if
from manor.deploy.provision.key_files import generate_identity, identities_file, sandbox_key_paths
from manor.deploy.provision.on_node import Request, Result
from manor.deploy.provision.planning import EtcFiles
from manor.host.shell import shell_script
from manor.image_delivery.progress import Display
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY

CONFIGURE_TIMEOUT_S: Final = 1800.0


_CONFIGURE: Final[Call[Request, Result]] = Call(name="configure", response=Result, timeout_s=CONFIGURE_TIMEOUT_S)


def request_for(cluster: Cluster, host: Host, *, delete: bool) -> dict[str, Any]:
    """Build the `on_node.Request` for a node from the saved copy of the cluster, creating what that lacks."""
    from manor.http.trust.keys import generate_key
    from manor.http.trust.tokens import make_token

    if not (cluster.directory / "tokens.yaml").exists():
        token, entry = make_token("setup", "admin", ttl=None)
        cluster.secret("token", lambda: token + "\n")
        cluster.secret("tokens.yaml", lambda: entry)
    etc = etc_files(Path(cluster.file.etc)) if cluster.file.etc is not None else None
    return {
        "cluster_key": cluster.secret("cluster.key", lambda: generate_key() + "\n"),
        "tokens": cluster.secret("tokens.yaml", str),
        "options": host.options,
        "etc": etc,
        "keys": sandbox_keys(cluster, etc or {}),
        "default_sandbox_key": _saved_key(cluster, "default-sandbox") if cluster.file.default_sandbox else None,
        "delete": delete,
        "check_only": False,
    }


def etc_files(directory: Path) -> dict[str, tuple[bytes, bool]]:
    """Map each path below /etc to its content and whether it is executable."""
    files = {}
    for tool in ("lithos", "verwalter", "cantal"):
        for path in sorted((directory / tool).rglob("*")):
            if path.is_file() and not path.name.startswith(".") and not path.name.endswith("~"):
                executable = bool(path.stat().st_mode & 0o100)
                files[path.relative_to(directory).as_posix()] = (path.read_bytes(), executable)
    if not files:
        raise SetupFailed(
            f"{directory}: has no files below `lithos/`, `verwalter/` or `cantal/`; copy those of an example"
        )
    return files


def copy_etc(cluster: Cluster, login: str) -> EtcFiles:
    """Read a member's configuration, for a new node."""
    files = {}
    packed = base64.b64decode(cluster.remote(login).run(shell_script("copy_etc")))
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        for member in archive:
            parts = member.name.split("/")
            is_inside = parts[0] in ("lithos", "verwalter", "cantal") and ".." not in parts
            if is_inside and member.isfile() and (file := archive.extractfile(member)):
                files[member.name] = (file.read(), bool(member.mode & 0o100))
    keys = key_paths(files).values()
    return {path: file for path, file in files.items() if f"/etc/{path}" not in keys}


def key_paths(etc: Mapping[str, tuple[bytes, bool]]) -> dict[str, str]:
    return sandbox_key_paths({path: content for path, (content, _) in etc.items()})


def sandbox_keys(cluster: Cluster, etc: Mapping[str, tuple[bytes, bool]]) -> dict[str, str]:
    """Return the age key of each sandbox that names a key file. All nodes get the same keys."""
    return {
        path: _saved_key(cluster, "default-sandbox" if path == DEFAULT_SANDBOX_KEY else sandbox)
        for sandbox, path in key_paths(etc).items()
    }


def _saved_key(cluster: Cluster, sandbox: str) -> str:
    return cluster.secret(f"keys/{sandbox}.key", lambda: identities_file([generate_identity()]))


def validate_locally(directory: Path) -> None:
    """Validate verwalter's files on this machine, before anything is installed."""
    from manor.verwalter.config_check import find_problems

    if (directory / "scheduler").is_dir():
        refuse_if(find_problems(directory))


def validate_on_node(cluster: Cluster, host: Host, document: dict[str, Any], display: Display) -> None:
    """Validate the new files with lithos and verwalter on one node, before any is replaced."""
    if document["etc"] is not None or cluster.file.default_sandbox:
        display.node(host.login, "checking the files for /etc")
        _send(cluster, host, document | {"check_only": True})


def configure(cluster: Cluster, host: Host, document: dict[str, Any], display: Display) -> bool:
    """Apply the configuration to a node, and return whether anything changed."""
    display.node(host.login, "configuring")
    result = _send(cluster, host, document)
    if (record := document.get("record")) is not None:
        cluster.file.id = record.id
    for line in result.left_alone:
        display.say(f"{host.login}: {line}")
    return bool(result.changed)


def _send(cluster: Cluster, host: Host, document: dict[str, Any]) -> Result:
    result = _CONFIGURE(cluster.remote(host), Request(**document))
    if result.problems:
        outcome = "\nno file was replaced" if document["check_only"] else ""
        raise SetupFailed("\n".join(f"{host.login}: {line}" for line in result.problems) + outcome)
    return result
