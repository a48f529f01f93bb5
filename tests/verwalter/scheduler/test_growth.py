"""A round's cost grows linearly. It is counted in function calls, which do not depend on the machine's load."""

import cProfile
import json

from manor.verwalter.scheduler.engines import Sources, load


def run_round(nodes, daemons, parent=None):
    """Return the schedule and the number of calls."""
    text = json.dumps({"schema": "1", "roles": {"site": {"daemons": daemons}}})
    scheduler = load(Sources(directory="v1", files={"roles.yaml": text.encode()}))
    document = {
        "now": 1_000_000,
        "parents": [parent] if parent else [],
        "parent_info": [{"hash": "a", "timestamp": 1}],
        "runtime": {"site": {"v1": {"daemons": {name: {"image": "site.1"} for name in daemons}}}},
        "nodes": {f"n{number}": {"state": "alive", "report": {"instances": None}} for number in range(nodes)},
        "metrics": {},
        "metrics_errors": {},
        "partition": {"majority": True},
    }
    with cProfile.Profile() as profile:
        schedule = scheduler(document, False).schedule
    return schedule, sum(entry.callcount for entry in profile.getstats())


def test_scaling_down_is_linear_in_the_size_of_the_cluster():
    def calls(nodes):
        full, _ = run_round(nodes, {"web": {"instances": 2 * nodes}})
        schedule, count = run_round(nodes, {"web": {"instances": 1}}, full)
        assert len(schedule["instances"]["site"]["web"]) == 1
        return count

    assert calls(200) < 11 * calls(20)


def test_the_width_of_a_port_range_costs_nothing_per_node():
    def calls(ports):
        schedule, count = run_round(50, {name: {"instances": 50, "ports": {"port": ports}} for name in "ab"})
        assert [{one["port"] for one in listed} for listed in schedule["instances"]["site"].values()] == [
            {9000},
            {9001},
        ]
        return count

    assert calls("9000-9999") < 1.5 * calls("9000-9009")
