"""The leader rolls back a database that has started empty, and passes on what its node cannot know."""

import copy

from tests.verwalter.scheduler.simulated_cluster import answer_to, running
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
