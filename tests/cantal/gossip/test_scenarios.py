"""Gossip failure scenarios, simulated on a virtual clock with a seeded network.

Plain test runs use fewer nodes and minutes; `make simulate` plays them in full.
"""

from __future__ import annotations

import random
import statistics
import sys
from functools import partial

import pytest

from manor.cantal.gossip.codec import Codec
from manor.cantal.gossip.members import BYTES_A_MEMBER_MAX
from manor.cantal.gossip.messages import Direction, MemberChanged, Packet, Record, State
from manor.http.trust.keys import ClusterKeys
from tests.cantal.gossip.simulated_cluster import EPOCH_MS, Node, World, address_of
from tests.simulation.network import LinkConditions
from tests.simulation_size import FIRST_SEED, seeds, size

# At full size a scenario needs minutes of CPU time, of which a busy machine gives only a share.
pytestmark = [pytest.mark.simulate, pytest.mark.timeout(size(7200, 1800))]


def test_s1_ten_nodes_and_one_known_address() -> None:
    world = World(seed=FIRST_SEED + 1)
    for number in range(10):
        world.start(number)
    for number in range(1, 10):
        world.nodes[number].join(0)
    world.run_until(world.all_know_all, within=5)


def test_thirty_that_are_told_of_the_first_one_by_one_soon_know_each_other() -> None:
    took_s = []
    for seed in seeds(50, 20, 10):
        world = World(seed=3000 + seed)
        for number in range(30):
            world.start(number)
        world.run(1.5)
        for number in range(1, 30):
            world.nodes[number].join(0)
            world.run(0.005)
        took_s.append(world.run_until(world.all_know_all, within=3, step=0.05))
    assert statistics.median(took_s) < 1


@pytest.mark.slow
def test_s2_all_are_given_one_seed_at_once() -> None:
    world = World(seed=FIRST_SEED + 2)
    nodes = size(1000, 150)
    for number in range(nodes):
        world.start(number)
    for number in range(1, nodes):
        world.nodes[number].join(0)
    world.run_until(world.all_know_all, within=60)


@pytest.mark.slow
def test_s3_one_in_a_hundred_dies_at_once() -> None:
    world = World(seed=FIRST_SEED + 3)
    nodes, victims = size(10_000, 250), size(100, 3)
    world.keep_log = False
    world.start_converged(nodes)
    world.run(3)
    dead = [world.kill(number).id for number in range(victims)]
    world.run(40)
    for member in dead:
        assert world.holders(member, State.DEAD) >= 0.999 * len(world.nodes)
    world.run_until(lambda: all(map(world.dead_everywhere, dead)), within=20)
    assert world.wrongly_dead == []


@pytest.mark.slow
def test_s4_five_percent_of_all_packets_are_lost() -> None:
    world = World(seed=FIRST_SEED + 4, weather=LinkConditions(loss=0.05))
    world.keep_log = False
    world.start_converged_apart(size(1000, 100))
    world.run(size(600, 60))
    assert world.wrongly_dead == []


@pytest.mark.slow
def test_s5_a_cluster_cut_in_two_and_healed() -> None:
    world = World(seed=FIRST_SEED + 5)
    nodes = size(1000, 100)
    larger = range(nodes * 6 // 10)
    smaller = range(len(larger), nodes)
    world.start_converged_apart(nodes)
    world.run(5)

    world.network.split([address_of(n) for n in larger], [address_of(n) for n in smaller])

    def apart() -> bool:
        return all(
            world.nodes[one].state_of(world.id_of(other)) is State.DEAD
            for side, far in ((larger, smaller), (smaller, larger))
            for one in side
            for other in far
        )

    world.run_until(apart, within=60)
    world.run(max(0.0, 5 + size(300, 60) - world.clock.now))
    assert apart()

    world.network.heal()
    world.run_until(world.all_know_all, within=60)


def test_s6_a_link_that_fails_one_way_is_shown_and_nobody_dies_of_it() -> None:
    world = World(seed=FIRST_SEED + 6)
    nodes = size(50, 20)
    world.start_converged_apart(nodes)
    world.run(5)
    a, b, third = world.nodes[0], world.nodes[1], world.nodes[2]

    def shown() -> set[tuple[bytes, bytes, Direction]]:
        return {(link.observer, link.target, link.direction) for link in third.core.links(world.clock.now)}

    world.network.cut(a.address, b.address)
    world.run_until(lambda: (a.id, b.id, Direction.REQUEST_LOST) in shown(), within=60)
    world.run(size(300, 90))
    assert shown() == {(a.id, b.id, Direction.REQUEST_LOST), (b.id, a.id, Direction.REPLY_LOST)}

    world.network.mend(a.address, b.address)
    world.run_until(lambda: not shown(), within=120)
    assert not [action for _, _, action in world.log if isinstance(action, MemberChanged)]


@pytest.mark.slow
def test_s7_a_node_that_often_stands_still() -> None:
    world = World(seed=FIRST_SEED + 7)
    world.start_converged_apart(size(100, 40))
    world.run(5)
    frozen = world.nodes[0]
    for _ in range(size(10, 3)):
        frozen.freeze()
        world.run(3)
        frozen.thaw()
        world.run(27)
        assert frozen.core.health <= 4
    assert world.wrongly_dead == []
    assert frozen.core.counts.suspicions_raised <= 10

    frozen.freeze()
    world.run(60)
    assert world.holders(frozen.id, State.DEAD) == len(world.nodes) - 1
    frozen.thaw()
    world.run_until(lambda: world.holders(frozen.id, State.ALIVE) == len(world.nodes) - 1, within=5)
    assert {member for _, _, member in world.wrongly_dead} == {frozen.id}


def test_s8_a_quick_restart_goes_unnoticed_but_for_the_incarnation() -> None:
    world = World(seed=FIRST_SEED + 8)
    nodes = size(50, 30)
    world.start_converged_apart(nodes)
    world.run(5)

    old = world.kill(0)
    world.run(2.5)
    new = world.start(0)
    new.join(1)

    def known() -> bool:
        others = [node.core.members for node in world.nodes.values() if node is not new]
        return all(table.ranks[table.directory.slots[old.id]] >> 3 == new.core.record.incarnation for table in others)

    world.run_until(known, within=10)
    world.run_until(world.all_know_all, within=10)
    assert world.wrongly_dead == []


@pytest.mark.parametrize("what", ["names", "keys"])
def test_s9_two_clusters_on_one_network_never_meet(what: str) -> None:
    """Through real datagrams here, since keys live in the codec."""
    world = World(seed=FIRST_SEED + 9)
    codecs = [Codec(ClusterKeys.parse(f"{number:064x}", "key").purpose("gossip")) for number in (1, 2)]
    codec_of: dict[str, Codec] = {}
    refused = []
    nodes = 10
    for number in range(nodes):
        cluster, codec = "test", codecs[0]
        if what == "names":
            cluster = f"cluster-{number % 2}"
        else:
            codec = codecs[number % 2]
        node = world.start(number, cluster=cluster)

        def receive(datagram: bytes, source: str, node: Node = node, codec: Codec = codec) -> None:
            packet = codec.decode(datagram)
            if isinstance(packet, Packet):
                node.receive(packet, source)
            else:
                refused.append(packet)

        world.network.attach(node.address, receive)
        codec_of[node.address] = codec
    plain_send = world.network.send
    world.network.send = lambda source, target, message: plain_send(  # type: ignore[method-assign]
        source, target, codec_of[source].encode(message)
    )
    for number in range(1, nodes):
        world.nodes[number].join(0)
        world.nodes[number].join(number % 2)
    world.run(20)

    for number, node in world.nodes.items():
        expected = {world.id_of(other) for other in range(number % 2, nodes, 2)} - {node.id}
        assert set(node.view()) == expected
        assert set(node.view().values()) == {State.ALIVE}
    if what == "names":
        assert sum(node.core.counts.foreign_cluster for node in world.nodes.values()) > 0
    else:
        assert refused


@pytest.mark.parametrize("sealed", [True, False])
def test_a_removed_node_that_knows_no_survivor_is_found_if_it_has_the_key(sealed: bool) -> None:
    world = World(seed=FIRST_SEED + 1)
    world.sealed = sealed
    world.start_converged_apart(3)
    survivor, lost = world.nodes[0], [world.kill(1), world.kill(2)]
    world.run_until(lambda: all(world.dead_everywhere(node.id) for node in lost), within=30)
    for node in lost:
        survivor.perform(survivor.core.remove(node.id, world.clock.now))
    world.run(60)

    world.start(1).core.restore([lost[1].core.record], [lost[1].address], world.clock.now)
    world.run(30)
    assert world.all_know_all() == sealed
    assert survivor.state_of(lost[1].id) is State.REMOVED


@pytest.mark.slow
def test_s10_packets_that_come_twice_late_and_out_of_order() -> None:
    world = World(seed=FIRST_SEED + 10, weather=LinkConditions(delay_s=(0.0, 1.0), duplication=0.1))
    world.keep_log = False
    world.start_converged_apart(size(100, 50))
    world.run(size(600, 60))
    assert world.wrongly_dead == []


@pytest.mark.slow
def test_s11_a_quiet_cluster_costs_little() -> None:
    world = World(seed=FIRST_SEED + 11)
    nodes = size(1000, 100)
    world.start_converged_apart(nodes)
    world.run(max(60, nodes / 5 + 10))  # until each has probed all others: the first answer costs an extra packet
    codec, sent, sizes = Codec(None), world.network.sent, []
    plain_send, rng = world.network.send, random.Random(11)

    def measured_send(source: str, target: str, message: Packet) -> None:
        if rng.random() < 0.02:
            sizes.append(len(codec.encode(message)))
        plain_send(source, target, message)

    world.network.send = measured_send  # type: ignore[method-assign]
    seconds = size(60, 30)
    world.run(seconds)
    packets_a_second = (world.network.sent - sent) / nodes / seconds
    assert packets_a_second <= 15
    assert packets_a_second * sum(sizes) / len(sizes) < 10 * 1024

    members = world.nodes[0].core.members
    columns = (members.ranks, members.since, members.known_since, members.records, members.ids, members.ring)
    assert sum(map(sys.getsizeof, columns)) + sys.getsizeof(members.buckets) <= (
        BYTES_A_MEMBER_MAX * nodes + 2048  # room to grow at the end of the lists, the same for any size
    )


def test_s12_a_cluster_that_was_switched_off_finds_itself() -> None:
    world = World(seed=FIRST_SEED + 12)
    nodes = 20
    world.start_converged_apart(nodes)
    world.run(10)
    known = [node.core.record for node in world.nodes.values()]
    for number in range(nodes):
        world.kill(number)
    world.run(60)

    order = list(range(nodes))
    world.rng.shuffle(order)
    pause = size(600, 120) / (nodes - 1)
    for number in order:
        node = world.start(number)
        others = [record for record in known if record.id != node.id]
        node.core.restore(others, [address for record in others for address in record.addresses], world.clock.now)
        node.schedule()
        if number != order[-1]:
            world.run(pause)
    world.run_until(world.all_know_all, within=60)


def test_s13_one_of_three_dies() -> None:
    for seed in seeds(100, 20, 10):
        world = World(seed=seed)
        world.start_converged_apart(3)
        world.run(5 + (seed - FIRST_SEED) * 0.1)
        dead = world.kill(0).id
        world.run_until(partial(world.dead_everywhere, dead), within=10, step=0.1)


@pytest.mark.slow
def test_s14_one_of_a_thousand_dies_and_all_know_within_ten_seconds() -> None:
    for seed in seeds(20, 5, 2):
        world = World(seed=seed)
        world.keep_log = False
        world.start_converged_apart(size(1000, 150))
        world.run(3)
        dead = world.kill(seed - FIRST_SEED).id
        world.run_until(partial(world.dead_everywhere, dead), within=10, step=0.1)
        assert world.wrongly_dead == []


def test_s15_one_more_joins_a_thousand() -> None:
    world = World(seed=FIRST_SEED + 15)
    nodes = size(1000, 200)
    world.start_converged_apart(nodes)
    world.run(3)
    new = world.start(nodes)
    new.join(17)
    world.run_until(
        lambda: (
            world.holders(new.id, State.ALIVE) == nodes
            and sum(state is State.ALIVE for state in new.view().values()) == nodes
        ),
        within=10,
    )


def test_two_machines_that_swap_their_addresses_can_both_die() -> None:
    for seed in seeds(20, 5, 3):
        world = World(seed=1000 + seed)
        world.start_converged_apart(8)
        world.run(10)
        swapped = [world.id_of(1), world.id_of(2)]
        world.swap_addresses(1, 2, told_after_s=60)
        world.run(30)
        assert all(map(world.available_everywhere, swapped))
        world.kill(1)
        world.kill(2)
        world.run_until(lambda: all(map(world.dead_everywhere, swapped)), within=30)  # noqa: B023


def test_a_machine_whose_clock_was_ahead_is_alive_again_soon_after_its_restart() -> None:
    for seed in seeds(20, 5, 3):
        world = World(seed=2000 + seed)
        world.start_converged_apart(6)
        ahead = EPOCH_MS + 3_600_000
        first = world.start(6, record=world.record_of(6, incarnation=ahead))
        first.join(0)
        world.run(20)
        assert world.available_everywhere(first.id)
        world.kill(6)
        if seed % 2:  # noticed, or not
            world.run(20)
        second = world.start(6)
        second.join(0)
        world.run(20)
        assert world.holders(first.id, State.ALIVE) == 6
        assert second.core.record.incarnation > ahead
        assert second.all_alive(6)


def test_equal_seeds_give_equal_logs() -> None:
    def history() -> list[object]:
        world = World(seed=FIRST_SEED + 16, weather=LinkConditions(delay_s=(0.001, 0.3), loss=0.1, duplication=0.1))
        for number in range(20):
            world.start(number)
        for number in range(1, 20):
            world.nodes[number].join(number - 1)
        world.run(10)
        world.kill(3)
        world.network.cut(address_of(1), address_of(2))
        world.run(20)
        return [*world.log, world.network.sent, world.network.delivered]

    first = history()
    assert len(first) > 300
    assert first == history()


def test_a_record_from_the_far_future_is_refused() -> None:
    world = World(seed=FIRST_SEED + 17)
    for number in range(2):
        world.start(number)
    future: Record = world.record_of(5, incarnation=EPOCH_MS + 11 * 365 * 86_400_000)
    world.start(5, record=future)
    world.nodes[5].join(0)
    world.run(5)
    assert world.nodes[0].view() == {}
    assert world.nodes[0].core.counts.refused > 0
