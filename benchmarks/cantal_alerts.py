"""Time from a node's death to its notification, with five real agents and default settings.

A node is frozen rather than killed, because a machine that loses power does not reset its connections either.
"""

from __future__ import annotations

import json
import signal
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from benchmarks.measure import Row, Size
from tests.cantal.agent_runner import Agent, introduce, running
from tests.cantal.alerting.receivers import alertmanager, mail_server
from tests.waiting import wait_until

GOAL_S = 30.0


def run(size: Size) -> Iterable[Row]:
    if size is Size.SMALL:
        yield from measure("a standby dies", nodes=2, victim=2, settings={"group-wait": 0})
        return
    yield from measure("a standby dies", nodes=5, victim=5, settings={})
    yield from measure("the sender dies", nodes=5, victim=1, settings={})


def measure(what: str, nodes: int, victim: int, settings: dict[str, int]) -> list[Row]:
    with (
        tempfile.TemporaryDirectory(prefix="manor-bench-") as name,
        mail_server() as (mail_url, mails),
        alertmanager(Path(name)) as (manager_url, down),
    ):
        agents = [Agent(Path(name), n + 1, "--cluster-name", "bench", "--interval", "2000") for n in range(nodes)]
        receivers = [{"apprise": mail_url}, {"alertmanager": manager_url}]
        Path(name, "config/alerts.yaml").write_text(json.dumps({"receivers": receivers, **settings}))
        with running(*agents):
            introduce(agents)
            wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
            wait_until(
                lambda: agents[0].values("cantal_alerting_leader == 1") == {"instance=node-1": 1}, tolerate=OSError
            )
            died = time.monotonic()
            agents[victim - 1].signal(signal.SIGSTOP)
            wait_until(lambda: f"node-{victim}" in down(), tolerate=OSError)
            first = Row(f"{what}: until Alertmanager has the alert", time.monotonic() - died, "s", "goal", GOAL_S)
            wait_until(lambda: any(f"node-{victim} is down" in mail for mail in mails), tolerate=OSError)
            return [first, Row(f"{what}: until the mail arrives", time.monotonic() - died, "s", "goal", GOAL_S)]
