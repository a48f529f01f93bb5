"""Read and change the private files and variables that the cluster keeps for a project. Functions raise ManorError."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from manor.config.errors import ManorError
from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.model.stored_env import EnvEdit, EnvEntry, ProjectEnv


def fetch_env(connection: Connection, project: str) -> ProjectEnv:
    """Return what a majority of the nodes has stored."""
    return connection.get(f"/v1/projects/{project}/env", ProjectEnv)


def edit_env(connection: Connection, project: str, entries: Sequence[EnvEntry]) -> None:
    """Store entries on a majority of the nodes. It is sent once: a repetition could undo a colleague's later change."""
    body = msgspec.to_builtins(EnvEdit(list(entries)))
    with changes.attempt("env", "the change is stored"):
        stored = connection.agent.send("POST", f"/v1/projects/{project}/env/edit", body, ProjectEnv)
    values = {entry.key: entry.secret for entry in stored.entries}
    if lost := [entry.name or entry.file for entry in entries if values.get(entry.key) != entry.secret]:
        raise ManorError(
            f"someone has changed {', '.join(lost)} at the same time; see `manor env history -p {project}`"
        )
