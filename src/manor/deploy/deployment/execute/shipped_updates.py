"""Report the files of shipped directories that the nodes have skipped or set aside in a rollout."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlencode

from manor.config.errors import visible
from manor.config.findings import warning_line
from manor.deploy.deployment.queries import fetch_role
from manor.host.kernel.threads import preload_msgspec_types
from manor.host.lithos_files.shipped_updates import ShippedUpdate
from manor.http.client import Client, ClientError

_NODES_AT_ONCE: Final = 16


def fetch_shipped_updates(agent: Client, name: str, node: str, since: float) -> list[ShippedUpdate]:
    """Return a node's reports on a role since a time on the monotonic clock. Raises ClientError."""
    query = urlencode({"node": node, "within_ms": math.ceil(1000 * (time.monotonic() - since))})
    return agent.get(f"/v1/logs/shipped/{name}?{query}", list[ShippedUpdate])


def fetch_shipped_notices(agent: Client, name: str, since: float) -> list[str]:
    """Describe what a role's nodes have skipped or set aside since a time on the monotonic clock."""

    def fetch(node: str) -> list[str]:
        try:
            updates = fetch_shipped_updates(agent, name, node, since)
        except ClientError as error:
            cause = visible(f"cannot tell whether {node} has skipped shipped files ({error})")
            return [warning_line(cause, "see `manor logs`", at=name)]
        return [line for update in updates for line in _describe(update, name, node)]

    try:
        nodes = fetch_role(agent, name).nodes
    except ClientError as error:  # the deployment itself has succeeded
        return [warning_line(f"cannot tell whether shipped files were skipped ({error})", "see `manor logs`", at=name)]
    from concurrent.futures import ThreadPoolExecutor  # an unchanged deployment does without it

    preload_msgspec_types()
    with ThreadPoolExecutor(_NODES_AT_ONCE) as pool:
        notices = [line for lines in pool.map(fetch, nodes) for line in lines]
    return list(dict.fromkeys(notices))


def _describe(update: ShippedUpdate, name: str, node: str) -> Iterator[str]:
    yield from (
        warning_line(visible(f"volume `{update.volume}`: {text}"), at=name) for text in update.describe_skipped()
    )
    yield from (visible(f"{name}: volume `{update.volume}`: {text} on {node}") for text in update.describe_replaced())
