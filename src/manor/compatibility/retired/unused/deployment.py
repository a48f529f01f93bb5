"""Released names of `manor.deployment` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from manor.client.connection import Connection
from manor.deployment.execute.last_lines import process_log_lines
from manor.deployment.queries import fetch_release
from manor.deployment.state import fetch_visible_release
from manor.http.client import Client

OUTDATED: Final = 29  # exit status of `vagga _build --explain`


def fetch_release_file(agent: Client | Connection, project: str, version: str | None) -> dict[str, Any]:
    return dict(fetch_release(agent, project, version).decoded_from)


def fetch_metadata(reads: Connection, project: str, version: str | None) -> Mapping[str, Any]:
    return dict(fetch_visible_release(reads, project, version).decoded_from)


def last_log_lines(agent: Client, name: str, role: Mapping[str, Any], version: str) -> str:
    """Return the last output of the role's processes on all nodes, for an error; only of the failed ones, if known."""
    entries = (role.get("failed_versions") or {}).get(version, {}).get("entries") or [""]
    return process_log_lines(agent, name, role.get("nodes") or (), entries)
