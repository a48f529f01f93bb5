"""Check that the services of a volume work after an operation."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from manor.config.errors import ManorError
from manor.deployment.release import DeployFailed
from manor.deployment.scaling import POLL_S, is_stuck
from manor.deployment.served_routes import check_served
from manor.deployment.services import ClusterView
from manor.http.client import Client

SETTLED_STATES: Final = ("running", "stopped", "completed", "job")  # of a service


def wait_until_ready(agent: Client, users: Sequence[str], say: Callable[[str], None] = lambda _: None) -> None:
    """Wait for services, named `PROJECT/SERVICE`, whose volumes were just unlocked. Raises ManorError.

    It also waits for their ports and domains. One that is not served is no fault of the data, so that only warns.
    """
    started_at = time.monotonic()
    for user in users:
        project, _, name = user.partition("/")
        while True:
            view, waited_s = ClusterView.fetch(agent), time.monotonic() - started_at
            service = view.services(project).get(name) if project in view.projects else None
            if service is None or service.state in SETTLED_STATES:
                break
            if is_stuck(service, waited_s):
                cause = service.error or service.state
                raise ManorError(f"the data is in place, but {user} is not ready: {cause}; see `manor logs {user}`")
            time.sleep(POLL_S)
    for user in users:
        project, _, name = user.partition("/")
        try:
            check_served(agent, project, lambda text: say(f"warning: {text}"), [name])
        except DeployFailed as error:
            say(f"warning: {error}")
