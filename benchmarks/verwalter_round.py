"""A round of the declarative scheduler: 1,000 nodes, 100 roles, 20,000 instances.

No peer is comparable. The baseline is the unavoidable cost: encoding and decoding the round's documents as JSON for
the scheduler process, with the same library.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from benchmarks.measure import Row, Size, in_turn, seconds
from manor.model.schedule import parse_result
from manor.verwalter.scheduler.engines import Sources, load


def run(size: Size) -> Iterable[Row]:
    nodes, roles, instances = (1000, 100, 200) if size is Size.FULL else (20, 3, 10)
    scheduler = load(Sources(directory="v1", files={"roles.yaml": declaration(roles, instances).encode()}))

    def run_round(document: dict[str, Any]) -> dict[str, Any]:
        return scheduler(document, False).schedule

    document = first_input(nodes, roles)
    schedule = run_round(document)
    steady = {**document, "parents": [parse_result(schedule).data], "parent_info": [{"hash": "a", "timestamp": 1}]}

    def both_ways() -> float:
        return seconds(lambda: (there_and_back(steady), there_and_back(schedule)))

    first_s, steady_s, json_s = in_turn(
        3, lambda: seconds(lambda: run_round(document)), lambda: seconds(lambda: run_round(steady)), both_ways
    )
    made_of = f"{nodes} nodes, {roles} roles, {roles * instances} instances"
    peer = "the documents as JSON, there and back"
    yield Row("first round, everything is placed", first_s, "s", peer, json_s, note=made_of)
    yield Row("steady round, nothing changes", steady_s, "s", peer, json_s, note=made_of)


def there_and_back(document: object) -> object:
    return msgspec.json.decode(msgspec.json.encode(document))


def declaration(roles: int, instances: int) -> str:
    lines = ["schema: 1", "roles:"]
    for number in range(roles):
        lines.append(f"  role{number}: {{template: t/v1, daemons: {{web: {{instances: {instances}}}}}}}")
    return "\n".join(lines)


def first_input(nodes: int, roles: int) -> dict[str, Any]:
    report = {"machine": {"labels": {"zone": "a"}, "capacity": {}}, "instances": None, "sandboxes": {}}
    return {
        "now": 1_000_000,
        "parents": [],
        "parent_info": [],
        "actions": {},
        "runtime": {
            f"role{number}": {"v1": {"daemons": {"web": {"image": f"web.{number}", "config": "/config/web.yaml"}}}}
            for number in range(roles)
        },
        "nodes": {
            f"node{number}": {"state": "alive", "address": "10.0.0.1", "report": report} for number in range(nodes)
        },
        "metrics": {},
        "metrics_errors": {},
        "partition": {"majority": True},
    }
