"""Between its stop and its start in an update, a service does not count as stopped."""

import msgspec
import pytest

from manor.deploy.client.snapshot import ClusterView
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule
from tests.verwalter.scheduler.simulated_cluster import answer_to, settle, simulate, site


def states_during_update(play):
    """Yield the state under each schedule, as it is once the nodes have stopped the old instances."""
    play.act(role="site", action="restart", daemons=["web"])
    reports = {host: {"report": {"id": host, "hostname": host, "at": 0, "instances": {}}} for host in play.machines}
    for _ in play.rounds(3):
        service = ClusterView(Schedule(play.schedule), msgspec.convert(reports, dict[str, NodeInfo])).services("site")[
            "web"
        ]
        if not service.instances:
            yield service.state


@pytest.mark.parametrize(("count", "state"), [(1, "starting"), (0, "stopped")])
def test_a_service_without_an_instance_is_stopped_only_if_none_will_start(count, state):
    play = simulate(site(1, update="{strategy: restart}"))
    settle(play)
    assert answer_to(play, role="site", action="scale", daemon="web", count=count)["ok"]
    assert set(states_during_update(play)) == {state}
