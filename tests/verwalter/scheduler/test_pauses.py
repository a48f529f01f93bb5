"""When the leader marks a service as paused."""

import msgspec
import pytest

from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network.pauses import track_pauses
from manor.model.network.pause_state import PauseState, pause_state
from manor.model.network.service_map import ServiceMap
from manor.verwalter.scheduler.rounds import IDLE_S
from tests.verwalter.scheduler.simulated_cluster import answer_to, settle
from tests.verwalter.scheduler.test_one_writer import release, start
from tests.verwalter.scheduler.test_services import DB, derive, node

ROLES = {"shop": DB["shop"] | {"allowed_pauses": {"db": {"max_wait_s": 30}}}}
READY = ("a", node(a="ready"))
WITHDRAWN = ("", node(a="ready"))
STARTING = ("a", node(a="starting"))
CRASHED = node(b="starting")
CRASHED["report"]["instances"]["shop/db-b.0"]["restarts"] = 1
REFUSED = node(b="waiting")
REFUSED["report"]["instances"]["shop/db-b.0"].update(restarts=1, failed_starts=2)
STOPPING = ("", node(a="stopping"))
HUNG = ("b", node(b="starting"))
OLD_ORIGIN = {"deployer": "ann", "deployed_at": 1}
ORIGIN = OLD_ORIGIN | {"holds_connections": True}


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        pytest.param([WITHDRAWN, ("b", node(b="starting")), ("b", node(b="ready"))], "PP-", id="update"),
        pytest.param([WITHDRAWN, ("", node()), ("a", node()), READY], "PPP-", id="locked volume"),
        pytest.param([WITHDRAWN, ("", node() | {"report": None})], "PP", id="new leader"),
        pytest.param([WITHDRAWN, *[("b", node(b="starting"))] * 4], "PPP--", id="limit"),
        pytest.param([*[STOPPING] * 8, *[HUNG] * 3], "P" * 10 + "-", id="slow stop"),
        pytest.param([WITHDRAWN, HUNG, HUNG, *[("", node(b="stopping"))] * 3], "P" * 6, id="successor stops slowly"),
        pytest.param([WITHDRAWN, ("b", CRASHED), ("", CRASHED)], "PPP", id="successor crashes"),
        pytest.param([WITHDRAWN, ("b", REFUSED), STARTING, READY], "PPP-", id="successor cannot start"),
        pytest.param([WITHDRAWN, ("b", CRASHED), ("", CRASHED), STARTING, STARTING, READY], "PPPPP-", id="rollback"),
        pytest.param([WITHDRAWN, *[("b", node(b="starting"))] * 3, *[STARTING] * 4], "PPP-PP--", id="slow rollback"),
        pytest.param([WITHDRAWN, ("b", CRASHED), READY, STARTING, ("b", node())], "PP---", id="later crash"),
        pytest.param([WITHDRAWN, ("", node("dead"))], "P-", id="node dies"),
        pytest.param([("a", node(a="waiting")), ("", node(a="waiting"))], "--", id="crash"),
        pytest.param([("b", node(a="ready", b="ready"))], "-", id="overlap"),
    ],
)
def test_only_a_planned_gap_is_a_pause(rounds, expected):
    network = {}
    seen = ""
    for number, (slots, reported) in enumerate([READY, *rounds]):
        network = derive(ROLES, {"x": reported}, slots, [network], now=number * 20_000)
        seen += "P" if "pause" in network["services"]["shop/db"] else "-"
    assert seen == f"-{expected}"


def test_a_node_holds_connections_while_the_leader_sees_any_old_instance_stop():
    last_of_two = node()
    last_of_two["report"]["instances"]["shop/db-a.1"] = {"state": "stopping"}
    network = derive(ROLES, {"x": node(a="ready")})
    holds = {}
    for now_s in range(1, 600, round(IDLE_S)):
        assert all(now_s < hold.ends_at for hold in holds.values())
        network = derive(ROLES, {"x": last_of_two}, "", [network], now=now_s * 1000)
        services = msgspec.convert(network, ServiceMap)
        assert pause_state(services.services["shop/db"]) is PauseState.STOPPING
        holds = track_pauses(MasterConfig(), services, holds, now_s)


def limit_during(play, action, **fields):
    settle(play)
    assert answer_to(play, role="site", action=action, **fields)["ok"]
    service = play.schedule["network"]["services"]["site/app"]
    assert not any(backend.get("ready") for backend in service["backends"].values())
    return service.get("pause", {}).get("max_wait_s")


@pytest.mark.parametrize(("settings", "limit"), [({}, 30), ({"pause_max_wait": 90}, 90), ({"pause_max_wait": 0}, None)])
def test_pauses_begin_with_the_next_release_and_a_stop_is_none(settings, limit):
    play, _ = start(release("app", "first", {"listen": [80]}) | {"origin": OLD_ORIGIN})
    assert limit_during(play, "restart") is None
    play.runtime["site"]["v2"] = release("app", "second", {"listen": [80]}) | {"origin": ORIGIN} | settings
    assert limit_during(play, "start_update", version="v2") == limit
    assert limit_during(play, "restart") == limit
    assert limit_during(play, "scale", daemon="app", count=0) is None
