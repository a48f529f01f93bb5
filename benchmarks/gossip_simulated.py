"""Gossip traffic and failure detection time with 1,000 simulated nodes.

No peer can be simulated at this size, so traffic is compared with cantal's budget. Packet sizes come from encoding and
encrypting every 50th packet.
"""

from __future__ import annotations

import gc
import random
import statistics
from collections.abc import Iterable
from functools import partial

from benchmarks.measure import Row, Size, seconds
from manor.cantal.gossip.codec import Codec
from manor.cantal.gossip.messages import Packet, State
from manor.http.trust.keys import ClusterKeys, generate_key
from tests.cantal.gossip.simulated_cluster import World

BUDGET_PACKETS = 15.0  # cantal's budget, per second and node
BUDGET_BYTES = 10 * 1024.0
SETTLED_AFTER_S = 15  # reports are known by then, and packets have their usual size
MEASURED_S = 10
MEASURED_SHARE = 0.02


def run(size: Size) -> Iterable[Row]:
    nodes, deaths = (1000, 3) if size is Size.FULL else (60, 1)
    collecting = gc.isenabled()
    try:
        yield from steady_traffic(nodes)
        yield from known_deaths(nodes, deaths)
    finally:
        if collecting:  # the simulation disables it
            gc.enable()


def steady_traffic(nodes: int) -> Iterable[Row]:
    world = World(seed=1)
    world.keep_log = False
    world.start_converged_apart(nodes)
    world.run(SETTLED_AFTER_S)
    codec, rng = Codec(ClusterKeys.parse(generate_key(), "cluster.key").purpose("gossip")), random.Random(1)
    before, send, sizes = world.network.sent, world.network.send, list[int]()

    def measured_send(source: str, target: str, message: Packet) -> None:
        if rng.random() < MEASURED_SHARE:
            sizes.append(len(codec.encode(message)))
        send(source, target, message)

    world.network.send = measured_send  # type: ignore[method-assign]
    took_s = seconds(lambda: world.run(MEASURED_S))
    packets = (world.network.sent - before) / nodes / MEASURED_S
    made_of = f"{nodes} nodes, {statistics.mean(sizes):.0f} bytes a packet"
    yield Row("sent by a node, quiet cluster", packets, "packets/s", "the budget", BUDGET_PACKETS, note=made_of)
    yield Row("sent by a node, quiet cluster", packets * statistics.mean(sizes), "bytes/s", "the budget", BUDGET_BYTES)
    share = 100 * took_s / MEASURED_S / nodes
    yield Row("CPU time of a node's core, the simulation included", share, "% of one")


def known_deaths(nodes: int, deaths: int) -> Iterable[Row]:
    """Simulate each failure separately, because concurrent failures would share gossip packets."""
    suspected, first, last = list[float](), list[float](), list[float]()
    for seed in range(deaths):
        world = World(seed)
        world.keep_log = False
        world.start_converged_apart(nodes)
        world.run(3)
        dead, died_at = world.kill(seed).id, world.clock.now
        for state, seen in ((State.SUSPECT, suspected), (State.DEAD, first)):
            world.run_until(partial(anybody_holds, world, dead, state), within=60, step=0.1)
            seen.append(world.clock.now - died_at)
        world.run_until(partial(world.dead_everywhere, dead), within=60, step=0.1)
        last.append(world.clock.now - died_at)
    yield Row("from a death until the first suspects it", statistics.median(suspected), "s")
    yield Row("from a death until the first is sure", statistics.median(first), "s")
    made_of = f"{nodes} nodes, median of {deaths}, slowest {max(last):.1f} s"
    yield Row("from a death until all know", statistics.median(last), "s", note=made_of)


def anybody_holds(world: World, member: bytes, state: State) -> bool:
    return world.holders(member, state) > 0
