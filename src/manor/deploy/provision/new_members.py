"""Find the logins of nodes that were added from another computer."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable

from manor.config.errors import ManorError
from manor.deploy.provision.clusters import Cluster


def learn_logins(cluster: Cluster, nodes: Callable[[], Iterable[str]]) -> None:
    """Update the saved hosts if they lack one of these nodes. That needs root there; without it, nothing changes."""
    if cluster.file.id is None or {host.name for host in cluster.file.hosts}.issuperset(nodes()):
        return
    from manor.deploy.provision.members import refresh_members  # slow to import, and rarely needed

    with contextlib.suppress(ManorError):
        refresh_members(cluster)
