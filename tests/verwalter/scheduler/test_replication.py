"""The scheduler's part of replicated volumes, against a model of the nodes' agents and of Ceph's lock."""

import msgspec
import pytest

from manor.model.schedule_parts import Schedule
from manor.model.volumes.damage import Damage
from manor.model.volumes.policy.unsaved import must_save
from manor.model.volumes.replication import HeldVolume, PoolHealth, Stage, StorageReport
from manor.verwalter.scheduler.simulation import NewVersion
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, role, simulate
from tests.verwalter.scheduler.test_releases import database, deploy, volume_action

GIB = 1 << 30
REPLICATED = {"replicated": True}


class Agents:
    def __init__(self, play):
        self.play = play
        self.failing = {}  # a host or a stage -> its error
        self.damage = 0
        self.pool_error = ""
        self.is_busy = False
        self.commands = {}
        self.slow_stage = None
        self.swapped = ""
        self.unsaved_on = None  # the node of a server that cannot save
        self.disks = {host: set() for host in play.machines}
        self.images = {}
        self._releases = 0
        edit_input(play, self._report)

    @property
    def pins(self):
        return Schedule(self.play.schedule).pins

    @property
    def pin(self):
        return self.pins["site/data"]

    def deploy(self, mounts=("data",), placement=None, **volumes):
        self._releases += 1
        daemons = {"db": {"volumes": list(mounts), "placement": placement or {}}}
        deploy(self.play, f"v{self._releases}", {"daemons": daemons, "volumes": volumes})
        return after(self.play, 2)

    def kill(self, host):
        self.play.machines[host].off_since = self.play.now
        self.play.machines[host].instances.clear()

    def hosts(self):
        return [host for host, _ in database(self.play)]

    def _report(self, document):
        assert len(self.hosts()) <= 1, "two databases on one volume"
        for host, node in document["nodes"].items():
            held, names = {}, set()
            for key, pin in self.pins.items():
                name = key.partition("/")[2]
                if pin.host == host and pin.replication is not None:
                    held[pin.replication.image] = self._hold(host, name, pin)
                    names |= {name} if held[pin.replication.image].exists else set()
                elif pin.host == host and host in self.hosts() and not pin.has_existed:
                    self.disks[host].add(name)
            if host == self.unsaved_on and host not in self.hosts() and must_save(self.pin, host):
                node["report"]["instances"]["site/db-a.0"] = {"state": "stopping", "since": 0, "unsaved": ["data"]}
                held[self.pin.replication.image] = HeldVolume(generation=self.pin.generation, is_mapped=True)
            pool = PoolHealth(error=self.pool_error, is_clean=True, capacity=20 * GIB, images=self.images)
            storage = StorageReport(pool=pool, held=held)
            node["report"]["commands"] = self.commands
            node["report"]["storage"] = msgspec.to_builtins(storage)
            node["report"]["sandboxes"]["site"]["volumes"] = sorted(names | self.disks[host])

    def _is_held_up(self, host, pin):
        return self.unsaved_on is not None and (host != self.unsaved_on or must_save(pin, host))

    def _hold(self, host, name, pin):
        wanted = pin.replication
        if error := self.failing.get(host) or self.failing.get(wanted.stage):
            return HeldVolume(generation=pin.generation, error=error, damage=self.damage)
        if wanted.stage == self.slow_stage or self._is_held_up(host, pin):
            return HeldVolume(generation=pin.generation)
        if wanted.stage in (Stage.SWITCHING_IN, Stage.SWITCHING_OUT, Stage.GROWING):
            assert not self.hosts(), "its users still run"
            (self.disks[host].add if wanted.stage == Stage.SWITCHING_OUT else self.disks[host].discard)(name)
        self.images[wanted.image] = wanted.size
        return HeldVolume(
            generation=pin.generation,
            is_done=True,
            is_mapped=True,
            is_usable=wanted.is_served,
            exists=wanted.is_served,
            is_busy=self.is_busy,
            size=wanted.size,
            swapped=self.swapped,
        )


@pytest.fixture
def play():
    return simulate("schema: 1\nroles: {}", "nodes: {n: {count: 3}}")


@pytest.fixture
def agents(play):
    return Agents(play)


def test_a_new_volume_never_touches_a_disk_and_outlives_its_node(play, agents):
    agents.deploy(data=REPLICATED)
    before = agents.pin
    assert (agents.hosts(), before.replication.size, before.can_fail_over) == ([before.host], 5 * GIB, True)
    agents.kill(before.host)
    after(play, 1)
    assert agents.hosts() == [agents.pin.host] != [before.host]
    assert (agents.pin.id, agents.pin.replication.image) == (before.id, before.replication.image)
    running = database(play)
    play.machines[before.host].off_since = None
    after(play, 30)
    assert database(play) == running
    assert not any(agents.disks.values())


@pytest.mark.parametrize(("is_broken", "stage"), [(False, Stage.LIVE), (True, Stage.INITIALIZING)])
def test_every_write_is_flushed_once_its_service_is_ready_or_has_had_its_time(play, agents, is_broken, stage):
    play._versions["db.1"] = NewVersion(role="site", name="", like="", broken=is_broken)
    agents.deploy(data=REPLICATED)
    running = database(play)
    assert running and agents.pin.replication.stage == stage
    after(play, 15)
    assert (agents.pin.replication.stage, database(play)) == (Stage.LIVE, running)


@pytest.mark.parametrize(
    ("is_deaf", "is_unmapped", "moves"), [(True, True, True), (True, False, False), (False, True, False)]
)
@pytest.mark.parametrize("has_report", [False, True])
def test_it_leaves_a_node_that_seems_alive_only_if_ceph_has_lost_it_too(
    play, agents, has_report, is_deaf, is_unmapped, moves
):
    agents.deploy(data=REPLICATED)
    before = agents.pin
    last_report = play._input()["nodes"][before.host]["report"]

    def edit(document):
        for node in document["nodes"].values():
            node["report"]["storage"]["pool"]["unmapped"] = [before.replication.image] * is_unmapped
        if is_deaf:
            document["nodes"][before.host]["report"] = last_report if has_report else None

    edit_input(play, edit)
    after(play, 2)
    assert agents.hosts() == [agents.pin.host]
    assert (agents.pin.host != before.host) == moves


def test_a_holder_that_has_lost_ceph_gets_less_time_than_one_that_is_taking_over(play, agents):
    agents.deploy(data=REPLICATED)
    before = agents.pin

    def edit(document):
        for node in document["nodes"].values():
            node["report"]["storage"]["pool"]["unmapped"] = [before.replication.image]

    edit_input(play, edit)
    agents.failing = dict.fromkeys(play.machines, "Ceph has not responded")
    play.round()
    failed_at = play.now
    after(play, 1)
    first, second, *_ = (arrival.generation for arrival in agents.pin.arrivals if arrival.generation > failed_at)
    assert first - failed_at < 10_000
    assert second - first >= 20_000


def test_a_minority_moves_nothing(play, agents):
    agents.deploy(data=REPLICATED)
    host = agents.pin.host
    for dead in (host, min(play.machines.keys() - {host})):
        agents.kill(dead)
    after(play, 2)
    assert (agents.pin.host, agents.hosts()) == (host, [])


def test_each_node_gets_a_try_and_only_one_that_has_attached_it_runs_its_users(play, agents):
    agents.deploy(data=REPLICATED)
    agents.failing = dict.fromkeys(play.machines, "it times out")
    assert "it times out" in role(play.round())["unplaced_reasons"]["db"]
    after(play, 3)
    assert {arrival.host for arrival in agents.pin.arrivals} == {"n1", "n2", "n3"}
    assert agents.hosts() == []
    del agents.failing["n3"]
    after(play, 3)
    assert agents.hosts() == ["n3"]


def test_the_volumes_of_one_service_move_together_once_all_are_replicated(play, agents):
    agents.deploy(["data", "logs"], data=REPLICATED)
    host = agents.pin.host
    assert agents.pin.replication.obstacle == "a service also mounts site/logs, which is not replicated"
    answer_to(play, role="_cluster", action="drain_node", node=host)
    after(play, 2)
    assert agents.hosts() == [host]
    agents.deploy(["data", "logs"], data=REPLICATED, logs=REPLICATED)
    assert list({pin.host for pin in agents.pins.values()}) == agents.hosts() != [host]


def test_it_goes_only_where_its_service_may_run(play, agents):
    agents.deploy(placement={"require": ["!host=n3"]}, data=REPLICATED)
    (other,) = {"n1", "n2"} - {agents.pin.host}
    agents.kill(agents.pin.host)
    after(play, 1)
    assert agents.hosts() == [other]
    assert agents.pin.replication.obstacle.startswith("no other active node")


@pytest.mark.parametrize("choose", [min, max])
def test_it_does_not_go_to_a_node_whose_lithos_is_stopped(play, agents, choose):
    agents.deploy(data=REPLICATED)
    others = play.machines.keys() - {agents.pin.host}
    stopped = choose(others)
    edit_input(play, lambda document: document["nodes"][stopped]["report"].update(supervisor_stopped=True))
    for action in ("check_volume_move", "move_replicated_volume"):
        assert f"lithos does not run on {stopped}" in volume_action(play, action, node=stopped)["error"]
    agents.kill(agents.pin.host)
    after(play, 1)
    assert set(agents.hosts()) == others - {stopped}


def test_it_follows_a_shipped_directory_that_was_written_to(play, agents):
    deploy(play, "v1", {"daemons": {"db": {"volumes": ["data"]}}, "volumes": {"data": REPLICATED}})
    play.runtime["site"]["v1"]["daemons"]["db"]["shipped_volumes"] = ["files"]
    after(play, 2)
    first = agents.pin.host
    agents.disks[first].add("files")
    after(play, 1)
    assert "site/files, which is not replicated" in agents.pin.replication.obstacle

    target = min(play.machines.keys() - {first})
    files = {"role": "_cluster", "volume": "site/files", "id": "move"}
    assert answer_to(play, action="lock_volume", **files)["ok"]
    agents.disks[first].remove("files")
    agents.disks[target].add("files")
    assert answer_to(play, action="unlock_volume", node=target, **files)["ok"]
    after(play, 1)
    assert agents.hosts() == [agents.pin.host] == [target]


def test_a_drain_and_a_move_wait_for_a_backup(play, agents):
    agents.deploy(data=REPLICATED)
    running, host = database(play), agents.pin.host
    agents.is_busy = True
    assert "a backup" in volume_action(play, "move_replicated_volume", node=min(play.machines.keys() - {host}))["error"]
    answer_to(play, role="_cluster", action="drain_node", node=host)
    after(play, 2)
    assert database(play) == running
    agents.is_busy = False
    after(play, 1)
    assert agents.hosts() == [agents.pin.host] != [host]


@pytest.mark.parametrize(
    ("before", "wanted"),
    [({"replicated": False}, REPLICATED), (REPLICATED, {"replicated": False}), (REPLICATED, {"size": "8Gi"})],
)
@pytest.mark.parametrize("cause", ["backup", "one-off container"])
def test_a_change_names_what_it_waits_for_and_copies_only_once(play, agents, before, wanted, cause):
    agents.deploy(data=before)
    agents.is_busy = cause == "backup"
    agents.commands = {} if agents.is_busy else {"site/cmd.db.7": {}}
    agents.deploy(data=REPLICATED | wanted)
    waiting = agents.pin
    assert cause in waiting.replication.waits_for
    after(play, 1)
    assert agents.pin == waiting and agents.hosts()
    agents.is_busy = False
    agents.commands = {}
    after(play, 1)
    assert agents.pin.generation > waiting.generation
    assert agents.pin.replication is None or not agents.pin.replication.waits_for


def test_only_an_explicit_false_converts_it_back(agents):
    agents.deploy()
    host = agents.pin.host
    agents.deploy(data=REPLICATED)
    first = agents.pin.replication
    assert (first.stage, agents.disks[host]) == (Stage.LIVE, set())
    agents.deploy()
    assert agents.pin.replication == first
    agents.deploy(data={"replicated": False})
    assert (agents.pin.replication, agents.disks[host], agents.hosts()) == (None, {"data"}, [host])
    agents.deploy(data=REPLICATED)
    assert agents.pin.replication.image != first.image


@pytest.mark.parametrize(
    ("before", "wanted", "stage"),
    [
        ({"replicated": False}, REPLICATED, Stage.SWITCHING_IN),
        (REPLICATED, {"replicated": False}, Stage.SWITCHING_OUT),
        (REPLICATED, REPLICATED | {"size": "8Gi"}, Stage.GROWING),
    ],
)
def test_after_a_failed_stage_its_users_run_until_the_next_try(play, agents, before, wanted, stage):
    agents.deploy(data=before)
    agents.failing[stage] = "no space"
    agents.deploy(data=wanted)
    running = database(play)
    assert running and (agents.pin.replication.error, agents.pin.replication.size) == ("no space", 5 * GIB)
    after(play, 2)
    assert database(play) == running
    agents.failing.clear()
    after(play, 5)
    assert agents.hosts() and agents.pin.is_movable == wanted["replicated"]
    assert list(agents.images.values()) == [8 * GIB if "size" in wanted else 5 * GIB]


@pytest.mark.parametrize("wanted", [True, False])
def test_a_conversion_is_given_up_for_a_server_that_cannot_save(play, agents, wanted):
    agents.deploy(data={"replicated": not wanted})
    host = agents.unsaved_on = agents.pin.host
    agents.deploy(data={"replicated": wanted})
    assert agents.hosts() == [host] and agents.pin.is_movable != wanted
    assert f"site/db-a.0 on {host} has not saved" in agents.pin.replication.error


@pytest.mark.parametrize("is_drain", [True, False])
def test_it_returns_to_a_server_that_cannot_save(play, agents, is_drain):
    agents.deploy(data=REPLICATED)
    host = agents.unsaved_on = agents.pin.host
    if is_drain:
        answer_to(play, role="_cluster", action="drain_node", node=host)
    else:
        assert volume_action(play, "move_replicated_volume", node=min(play.machines.keys() - {host}))["ok"]
    after(play, 1)
    returned = agents.pin
    assert agents.hosts() == [returned.host] == [host] and "has not saved" in returned.replication.error
    agents.unsaved_on = None
    after(play, 2)
    assert agents.pin == returned
    after(play, 4)
    assert (agents.pin.host != host) == is_drain


def test_a_size_beyond_the_pool_stops_nothing(play, agents):
    agents.deploy(data=REPLICATED)
    running = database(play)
    agents.deploy(data=REPLICATED | {"size": "21Gi"})
    assert (database(play), agents.pin.replication.size) == (running, 5 * GIB)


def test_a_half_copied_image_is_not_taken_over(play, agents):
    agents.deploy()
    host = agents.pin.host
    agents.failing[Stage.COPYING_IN] = "it is slow"
    agents.deploy(data=REPLICATED)
    agents.kill(host)
    assert role(after(play, 3))["volume_waits"]["db"]["cause"] == "node_dead"
    assert (agents.pin.host, agents.hosts()) == (host, [])


def kill_while_switching_out(agents):
    agents.deploy(data=REPLICATED)
    agents.slow_stage = Stage.SWITCHING_OUT
    agents.deploy(data={"replicated": False})
    host = agents.pin.host
    agents.kill(host)
    return host


def test_it_fails_over_while_it_switches_to_a_disk(play, agents):
    host = kill_while_switching_out(agents)
    after(play, 1)
    agents.slow_stage = None
    after(play, 2)
    assert agents.hosts() == [agents.pin.host] != [host]
    assert (agents.pin.replication, agents.disks[agents.pin.host]) == (None, {"data"})


def test_a_retired_image_is_revived_only_once_its_node_is_forgotten(play, agents):
    host = kill_while_switching_out(agents)
    agents.failing[Stage.COPYING_OUT] = "it is retired"
    after(play, 2)
    assert (agents.pin.replication.lost_on, agents.hosts()) == ("", [])
    assert answer_to(play, role="_cluster", action="forget_node", node=host)["ok"]
    after(play, 1)
    assert agents.pin.replication.lost_on == host


def test_its_users_wait_until_the_next_node_has_finished_a_swap(play, agents):
    agents.deploy(data=REPLICATED)
    host = agents.pin.host
    play.schedule["state"]["_cluster"]["volumes"]["site/data"] |= {"swap": "a" * 16, "exists": False, "arriving": True}
    agents.kill(host)
    agents.swapped = "b" * 16
    after(play, 2)
    assert agents.hosts() == []
    agents.swapped = "a" * 16
    after(play, 1)
    assert agents.hosts() == [agents.pin.host] != [host]


@pytest.mark.parametrize("loss", [("damage", Damage.FILE_SYSTEM), ("pool_error", "no quorum")])
def test_an_abandoned_volume_is_lost_and_not_created_again(play, agents, loss):
    agents.deploy(data=REPLICATED)
    assert "is intact" in volume_action(play, "abandon_replicated_volume")["error"]
    agents.failing = dict.fromkeys(play.machines, "map failed")
    after(play, 0.1)
    assert "no node has found damage" in volume_action(play, "abandon_replicated_volume")["error"]
    assert agents.pin.is_movable
    setattr(agents, *loss)
    assert volume_action(play, "abandon_replicated_volume")["ok"]
    assert role(after(play, 3))["volume_waits"]["db"]["cause"] == "gone"
    assert (agents.pin.is_movable, agents.hosts()) == (False, [])


def test_older_clients_find_no_new_option_in_the_state(play, agents):
    agents.deploy(data=REPLICATED)
    assert [list(slot["declaration"]) for slot in play.schedule["state"]["site"]["slots"].values()] == [["daemons"]]


def test_a_leader_that_has_missed_a_conversion_finds_its_image(play, agents):
    agents.deploy()
    before = play.schedule["state"]["_cluster"]["volumes"]
    agents.deploy(data=REPLICATED)
    image = agents.pin.replication.image
    play.schedule["state"]["_cluster"]["volumes"] = before
    after(play, 2)
    assert (agents.pin.replication.image, agents.hosts()) == (image, [agents.pin.host])


def test_it_is_found_again_after_an_older_leader_has_dropped_its_record(play, agents):
    agents.deploy(data=REPLICATED)
    dropped = play.schedule["state"]["_cluster"]["volumes"]["site/data"].pop("replication")
    after(play, 2)
    assert (agents.pin.replication.image, agents.hosts()) == (dropped["image"], [agents.pin.host])
