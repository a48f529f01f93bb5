"""Tell the user of the servers that were killed during a command, before they had saved their data."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.deploy.client.wait import Say
from manor.http.client import ClientError
from manor.model.names import name_instance
from manor.model.responses import NodeInfo
from manor.model.volumes.unsaved import KilledServer

_NODES: Final = "/v1/nodes?brief=1"
_told: set[tuple[str, KilledServer]] = set()  # one command may consist of several that watch


@contextlib.contextmanager
def warning_of_kills(connection: Connection, warn: Say) -> Iterator[None]:
    """Warn of each kill that the nodes report after the block and did not before, also if the block fails."""
    before = _reported(connection.get(_NODES, dict[str, NodeInfo]))
    try:
        yield
    except Exception:
        _warn_of_new(connection, before, warn)
        raise
    _warn_of_new(connection, before, warn)


def warn_of_kill(node: str, server: KilledServer, warn: Say) -> None:
    if (node, server) not in _told:
        _told.add((node, server))
        volume = f"{server.instance.partition('/')[0]}/{server.volume.lstrip('/')}"
        server = replace(server, instance=name_instance(server.instance))
        changes.lost(volume, f"{server.instance} on {node} was killed")
        warn(server.warning(node))


def _warn_of_new(connection: Connection, before: list[tuple[str, KilledServer]], warn: Say) -> None:
    with contextlib.suppress(ClientError):  # the command's own result matters more
        for node, server in _reported(connection.agent.get(_NODES, dict[str, NodeInfo])):
            if (node, server) not in before:
                warn_of_kill(node, server, warn)


def _reported(nodes: dict[str, NodeInfo]) -> list[tuple[str, KilledServer]]:
    return [(name, server) for name, node in nodes.items() if node.report for server in node.report.killed_servers]
