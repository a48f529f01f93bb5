"""Helpers that run a `roles.yaml` on a simulated cluster with a virtual clock."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from manor.config.dialect import VERWALTER
from manor.config.loader import load as load_yaml
from manor.verwalter.scheduler.engines import Sources, load
from manor.verwalter.scheduler.simulation import ClusterFile, ClusterSimulation, NewVersion, SimulatedRound

CLUSTER = """
nodes: {n: {count: 3}}
runtime: {site: {v1: {daemons: {web: {image: site.1, config: /c}}, commands: {migrate: {image: site.1, config: /m}}}}}
"""


def site(count: object, *options: str, update: str = "{}", role: str = "") -> str:
    """`roles.yaml` with one role `site` and its daemon `web`."""
    return f"""
schema: 1
roles:
  site:
    template: site/v1
    update: {update}
    {role}
    daemons:
      web: {{instances: {count}, {", ".join(['variables: {port: "8080"}', *options])}}}
    commands: {{migrate: {{}}}}
"""


def simulate(roles: str, cluster: str = CLUSTER, events: str = "") -> ClusterSimulation:
    text = cluster + (f"events:\n{events}" if events else "")
    run = load(Sources(directory="v1", files={"roles.yaml": roles.encode()}))
    return ClusterSimulation(run, load_yaml(text.encode(), "cluster.yaml", ClusterFile, VERWALTER).value)


def answer_to(play: ClusterSimulation, **action: Any) -> dict[str, Any]:
    """Run a round with one action."""
    play.act(**action)
    (answer,) = play.round().answers.values()
    return dict(answer)


def role(round: SimulatedRound, name: str = "site") -> dict[str, Any]:
    return dict(round.outcome.data["roles"][name])


def counts(round: SimulatedRound, name: str = "site") -> dict[str, dict[str, int]]:
    """Host -> lithos entry -> instances."""
    return {
        host: {entry: one["instances"] for entry, one in node["roles"][name]["daemons"].items()}
        for host, node in round.outcome.data["nodes"].items()
        if name in node["roles"]
    }


def total(round: SimulatedRound, slot: str = "") -> int:
    return sum(number for host in counts(round).values() for entry, number in host.items() if entry.endswith(slot))


def after(play: ClusterSimulation, minutes: float) -> SimulatedRound:
    """The last of all rounds that pass in this time."""
    return list(play.rounds(minutes))[-1]


def changes(rounds: Iterator[SimulatedRound]) -> list[str]:
    return [line for round in rounds for line in round.outcome.changes]


def release(play, version, *, name="site", broken=False):
    """Deliver a version like v1 in which every image is new."""
    play._release(NewVersion(role=name, name=version, like="v1", broken=broken))


def update_to(play, version, **options):
    release(play, version, **options)
    play.round()
    return answer_to(play, role="site", action="start_update", version=version)


def is_idle_on(round, version):
    return role(round)["version"] == version and "update" not in role(round)


def running(play):
    """(host, instance name) -> the simulated process, which is a new object after each restart."""
    return {(host, name): one for host, machine in play.machines.items() for name, one in machine.instances.items()}


def images(play):
    return {one.image for one in running(play).values()}


def settle(play):
    """Run rounds until no update is running and all instances are ready."""
    for round in play.rounds(30):
        busy = any(
            "update" in one or "waits_for" in one or one["unplaced"] for one in round.outcome.data["roles"].values()
        )
        if not busy and round.ready == round.wanted:
            return round
    raise AssertionError(f"not settled: {round.outcome.data['roles']}")


def edit_input(play, edit):
    """Let `edit` change each round's input before the scheduler sees it."""
    make = play._input

    def edited():
        document = make()
        edit(document)
        return document

    play._input = edited
