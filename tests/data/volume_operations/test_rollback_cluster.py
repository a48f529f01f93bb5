"""On real nodes and under traffic, code and data go back together, also if the command or a node is killed."""

import re

import pytest

from tests.restores.shop import API, COMPOSE, CRASHING, FAILING, PHASES, WEB, open_shop, orders_of, printed

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(2400)]


def test_a_release_is_rolled_back_with_its_data_and_that_is_undone(tmp_path):
    with open_shop(tmp_path, 1) as shop:
        before = {shop.order(): 7 for _ in range(3)}
        assert "marked a restore point" in shop.deploy(2, "--version", "v2")
        damaged = dict.fromkeys(before, 0) | {shop.order(): 7}

        assert "would roll back to v1" in shop.manor("rollback", "--with-data", "--dry-run")
        assert "all writes since" in shop.manor("rollback", "--with-data", status=1)
        assert shop.amounts() == damaged

        with shop.traffic() as first:
            rolled_back = shop.manor("rollback", "--with-data", "--yes")
        assert "may lack" not in rolled_back
        at_v1 = before | dict.fromkeys(orders_of(first, "1"), 7)
        at_v2 = damaged | dict.fromkeys(orders_of(first, "2"), 7)
        assert shop.amounts() == at_v1 != before

        # Neither a repeated rollback nor a repeated deployment changes anything.
        assert "this rollback was done at" in shop.manor("rollback", "v1", "--with-data", "--yes")
        assert "v2, which was rolled back with its data" in shop.deploy(2, status=1)
        assert shop.amounts() == at_v1

        with shop.traffic() as second:
            shop.manor(*printed("to go back", rolled_back))
        at_v1 |= dict.fromkeys(orders_of(second, "1"), 7)
        assert shop.amounts() == at_v2 | dict.fromkeys(orders_of(second, "2"), 7) != at_v2

        # The nodes finish without the command, and repeating it follows them. v1 last ran until the undoing.
        with shop.traffic() as third:
            assert shop.interrupt(PHASES, "rollback", "--with-data", "--yes")
            assert shop.interrupt(PHASES[1:], "rollback", "--with-data", "--yes")
            assert "v1 runs on its data" in shop.manor("rollback", "--with-data", "--yes")
        assert shop.amounts() == at_v1 | dict.fromkeys(orders_of(third, "1"), 7)

        (tmp_path / "shop/compose.yaml").write_text(re.sub(r" +ports: .*\n", "", COMPOSE))
        shop.deploy(2, "-p", "shop-discarded", "--yes")
        shop.manor(*printed("to open it in another project", rolled_back))
        assert shop.amounts("shop-discarded") == at_v2


def test_a_release_that_never_served_is_rolled_back_with_its_data(tmp_path):
    with open_shop(tmp_path, 1) as shop:
        before = {shop.order(): 7}
        shop.deploy(FAILING, "--version", "v2", status=1)
        assert shop.amounts() == dict.fromkeys(before, 0)
        assert "v2 was rolled back without its data" in shop.manor("rollback", "--with-data", "--yes", status=1)
        shop.manor("rollback", "v1", "--with-data", "--yes")
        assert shop.amounts() == before

        before[shop.order()] = 7
        assert "`manor rollback -p shop v1 --with-data`" in shop.deploy(CRASHING, "--version", "v3", status=1)
        shop.manor("rollback", "--with-data", "--yes")
        assert shop.amounts() == before
        assert [shop.request(port)[-2:] for port in (WEB, API)] == [("1", "1")] * 2


def test_a_dead_node_leaves_one_state_or_the_other(tmp_path):
    with open_shop(tmp_path, 3) as shop:
        before = {shop.order(): 7 for _ in range(3)}
        # The restored database must get the password of the earlier release.
        shop.manor("exec", "web", "psql", "-c", "alter role shop password 'two'")
        shop.variables["PASSWORD"] = "two"
        shop.deploy(2, "--version", "v2")

        with shop.traffic(may_fail=True) as first:
            assert shop.interrupt(PHASES, "rollback", "v1", "--with-data", "--yes")
            shop.power_cycle("node3")
        assert orders_of(first, "1") == set()
        assert shop.amounts().items() >= (dict.fromkeys(before, 0) | dict.fromkeys(orders_of(first, "2"), 7)).items()

        with shop.traffic(may_fail=True) as second:
            assert shop.interrupt(PHASES[4:], "rollback", "v1", "--with-data", "--yes")
            shop.power_cycle("node3")
        assert shop.request(API).code == shop.request(WEB).code == "1"
        amounts = shop.amounts()
        assert amounts.items() >= before.items() and orders_of([*first, *second], "2").isdisjoint(amounts)
