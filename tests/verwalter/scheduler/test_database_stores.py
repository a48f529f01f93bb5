"""The leader rolls back a database that has started empty, and passes on what its node cannot know."""

import copy

import pytest

from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, running, settle, simulate
from tests.verwalter.scheduler.test_early_exits import Program, Shop

STORE = {"engine": "PostgreSQL", "volume": "db", "mounted": "/volumes/shop/db"}


class ShopWithStores(Shop):
    """The node refuses the image `db.empty` unless the service map permits it."""

    def _report(self, document):
        super()._report(document)
        for (_, name), started in running(self.play).items():
            instance = document["nodes"]["n1"]["report"]["instances"][name]
            if started.image == "db.empty" and not self.succession().get("may_start_empty"):
                instance.update(state="starting", starts_empty=True, error="it is new")
            elif started.image.startswith("db.") and instance["state"] == "ready":
                instance["stores"] = [STORE]

    def succession(self, daemon="db"):
        return self.play.schedule.get("network", {}).get("successions", {}).get(f"shop/{daemon}", {})

    def release(self, version="v2", **images):
        release = self.play.runtime["shop"][version] = copy.deepcopy(self.play.runtime["shop"]["v1"])
        for name, image in images.items():
            release["daemons"][name]["image"] = image
        return release

    def act(self, action="start_update", version="v2", **options):
        return answer_to(self.play, role="shop", action=action, version=version, **options)


def test_an_empty_start_is_rolled_back_whatever_else_would_wait():
    shop = ShopWithStores()
    shop.release(db="db.empty", web="web.v2")["role"]["update"] = {"on-failure": "pause"}
    shop.programs["web.v2"] = Program(start_s=9999)
    shop.act()
    assert shop.succession() == {"stores": {"n1": [STORE]}}
    assert shop.finish() == "v1"
    assert shop.failure == "db started without its data on n1: it is new"
    assert not shop.succession()


def test_the_permission_ends_with_its_deployment():
    shop = ShopWithStores()
    shop.release(db="db.empty")
    assert shop.act(allow_empty=["db"])["ok"]
    assert shop.succession() == {"may_start_empty": True}
    shop.run(30, until=lambda: not shop.succession().get("may_start_empty"))
    assert not shop.failure and "db.empty" in {instance.image for instance in running(shop.play).values()}
    assert "empty_permission" not in shop.play.schedule["state"]["shop"]


def test_the_permission_ends_with_a_rollback_too():
    shop = ShopWithStores()
    shop.release(db="db.empty")
    shop.act(allow_empty=["db"])
    shop.act("revert")
    assert shop.finish() == "v1"
    assert not shop.act("allow_empty", allow_empty=["db"])["ok"]
    assert not shop.act(allow_empty="db")["ok"]
    shop.act()
    assert shop.finish() == "v1"
    assert "without its data" in shop.failure


def test_a_stopped_database_is_remembered_and_keeps_its_permission_until_it_starts():
    shop = ShopWithStores()
    answer_to(shop.play, role="shop", action="scale", daemon="db", count=0)
    shop.run(10)
    assert shop.play.schedule["state"]["shop"]["stores"] == {"db": {"n1": [STORE]}}
    shop.release(db="db.empty")
    shop.act(allow_empty=["db"])
    assert shop.finish() == "v2"
    assert shop.succession() == {"may_start_empty": True}


def test_a_renamed_database_inherits_the_stores():
    shop = ShopWithStores()
    release = shop.release()
    for daemons in (release["daemons"], release["role"]["daemons"]):
        daemons["pg"] = daemons.pop("db")
    shop.act()
    assert shop.succession("pg") == {"predecessors": ["db"], "stores": {"n1": [STORE]}}


def test_a_refused_database_without_a_rollback_does_not_count_as_having_data():
    shop = ShopWithStores()
    answer_to(shop.play, role="shop", action="scale", daemon="db", count=0)
    shop.release(db="db.empty")
    shop.act()
    assert shop.finish() == "v2"
    for count in (1, 0):
        answer_to(shop.play, role="shop", action="scale", daemon="db", count=count)
        shop.run(10)
        assert shop.play.schedule["state"]["shop"]["without_data"] == ["db"]
    answer_to(shop.play, role="shop", action="scale", daemon="db", count=1)
    shop.release("v3")
    shop.act(version="v3")
    assert shop.finish() == "v3"
    shop.run(5)
    assert "without_data" not in shop.play.schedule["state"]["shop"]


HOST_STORE = {"engine": "PostgreSQL", "volume": "/data", "mounted": "/srv/shop"}


class HostDirectory:
    """A database on three nodes without a named volume. A node refuses it when it is told of data elsewhere."""

    def __init__(self, node):
        self.play = simulate("schema: 1\nroles: {}", "nodes: {n1: {labels: {a: 1}}, n2: {labels: {b: 1}}, n3: {}}")
        edit_input(self.play, self._report)
        self.play.runtime["shop"] = {}
        self.release("v1", placement={"require": [{"n1": "a", "n2": "b"}[node]]})
        settle(self.play)
        self.deploy("v2")

    def release(self, version, name="db", **options):
        daemons = {name: {"image": f"{name}.v1"}}
        self.play.runtime["shop"][version] = {"daemons": daemons, "role": {"daemons": {name: options}}}

    def deploy(self, version, name="db", **options):
        self.release(version, name, **options)
        answer_to(self.play, role="shop", action="start_update", version=version)
        after(self.play, 2)

    def _report(self, document):
        for (host, name), started in running(self.play).items():
            instance = document["nodes"][host]["report"]["instances"][name]
            if self.told.keys() - {host}:
                instance.update(state="starting", starts_empty=True, error="it is new")
            elif instance["state"] == "ready" and started.image == "db.v1":
                instance.update(database="/data", stores=[HOST_STORE])

    @property
    def told(self):
        successions = (self.play.schedule or {}).get("network", {}).get("successions", {})
        return successions.get("shop/db", {}).get("stores", {})

    @property
    def hosts(self):
        return [host for host, _ in running(self.play)]

    def remove(self):
        answer_to(self.play, role="shop", action="remove")
        after(self.play, 2)
        assert not self.hosts


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_database_returns_to_its_host_directory_after_the_project_or_the_service_was_removed(node):
    shop = HostDirectory(node)
    shop.remove()
    shop.release("v3")
    settle(shop.play)
    assert (shop.hosts, shop.told) == ([node], {})
    shop.deploy("v4", "web")
    shop.deploy("v5")
    assert (shop.hosts, shop.told) == ([node], {})


def test_another_node_learns_of_the_host_directory_after_the_project_was_removed():
    shop = HostDirectory("n1")
    shop.remove()
    shop.release("v3", placement={"require": ["b"]})
    after(shop.play, 2)
    assert (shop.hosts, shop.told) == (["n2"], {"n1": [HOST_STORE]})
    assert answer_to(shop.play, role="shop", action="allow_empty", version="v3", allow_empty=["db"])["ok"]
    settle(shop.play)
    after(shop.play, 1)
    assert (shop.play.schedule["state"]["shop"]["stores"], shop.told) == ({"db": {"n2": [HOST_STORE]}}, {})


def test_a_database_does_not_start_empty_while_the_node_of_its_directory_is_dead():
    shop = HostDirectory("n1")
    machine = shop.play.machines["n1"]
    machine.off_since = shop.play.now
    machine.instances.clear()
    after(shop.play, 5)
    assert shop.hosts in (["n2"], ["n3"]) and shop.told == {"n1": [HOST_STORE]}
    machine.off_since = None
    settle(shop.play)
    assert (shop.hosts, shop.told) == (["n1"], {})
