"""Choose the cluster that `verwalter-ctl` and `cantal` talk to when given neither `--url` nor `--cluster`."""

from __future__ import annotations

import socket
from pathlib import Path

from manor.cli import project
from manor.cli.targets import find_manifest
from manor.deploy.provision.clusters import DEFAULT, kept


def default_cluster(port: int) -> str | None:
    """Return the cluster that `manor` would use in this directory, or None for the local daemon on `port`."""
    manifest = find_manifest(Path.cwd())
    name = DEFAULT if manifest is None else manifest[1].default_cluster
    is_reachable = name in kept() or "@" in name or "." in name
    if manifest is not None and is_reachable:
        return name
    if (manifest is None and not is_reachable) or project.OF_A_NODE.is_dir() or _is_listening(port):
        return None
    return name


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1.0)
        return probe.connect_ex(("127.0.0.1", port)) == 0
