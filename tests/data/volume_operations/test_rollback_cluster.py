"""On real nodes and under traffic, code and data go back together, also if the command or a node is killed."""

import base64
import re

import pytest

from tests.restores.other_engines import MariaDbAndSqliteShop
from tests.restores.shop import (
    API,
    COMPOSE,
    CRASHING,
    FAILING,
    LOCAL_REPOSITORY,
    PHASES,
    WEB,
    open_shop,
    orders_of,
    printed,
)
from tests.waiting import wait_until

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
        undone = at_v2 | dict.fromkeys(orders_of(second, "2"), 7) | {shop.order(): 7}
        assert "this undo was done at" in shop.manor(*printed("to go back", rolled_back))
        assert shop.amounts() == undone != at_v2

        # The nodes finish without the command, and repeating it follows them. v1 last ran until the undoing.
        with shop.traffic() as third:
            assert shop.interrupt(PHASES, "rollback", "--with-data", "--yes")
            assert shop.interrupt(PHASES[1:], "rollback", "--with-data", "--yes")
            assert "v1 runs on its data" in shop.manor("rollback", "--with-data", "--yes")
        repeated = shop.manor(*printed("to go back", rolled_back), status=1)
        assert re.search("hazard: this undo was done at .* already", repeated)
        assert shop.amounts() == at_v1 | dict.fromkeys(orders_of(third, "1"), 7)

        assert open_discarded(shop, tmp_path, rolled_back) == at_v2


def open_discarded(shop, directory, rolled_back):
    """Run the printed command that opens what a rollback from v2 has given up, and return those amounts."""
    compose = directory / "shop/compose.yaml"
    with_ports = compose.read_text()
    compose.write_text(re.sub(r" +ports: .*\n", "", with_ports))
    shop.deploy(2, "-p", "shop-discarded", "--yes")
    compose.write_text(with_ports)
    assert "becomes a quiet copy" in shop.manor(*printed("to open it in another project", rolled_back))
    return shop.amounts("shop-discarded")


def deploy_as_ci(shop, directory, code):
    """Deploy with a deployer's token, and a login that cannot become root."""
    secrets = dict(re.findall(r"(?m)^(MANOR_\w+)=(.*)", shop.manor("ci", "create", f"ci{code}")))
    key = directory / f"ci{code}.key"
    key.touch(mode=0o600)
    key.write_bytes(base64.b64decode(secrets["MANOR_SSH_KEY"]))
    ssh = f"ssh -F none -i {key} -oUserKnownHostsFile=/dev/null -oStrictHostKeyChecking=no"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shop, "variables", shop.variables | secrets | {"MANOR_SSH_COMMAND": ssh})
        login = ("--cluster", secrets["MANOR_LOGIN"])
        wait_until(lambda: "running" in shop.manor("ps", *login, status=None), "the token", within_s=60)
        return shop.deploy(code, "--version", f"v{code}", *login)


def test_mariadb_and_sqlite_return_to_the_restore_point_that_a_token_has_marked(tmp_path):
    with open_shop(tmp_path, 1, MariaDbAndSqliteShop) as shop:
        # No periodic increment has these orders.
        before = {shop.order(): 7 for _ in range(3)}
        assert "marked a restore point" in deploy_as_ci(shop, tmp_path, 2)
        damaged = dict.fromkeys(before, 0) | {shop.order(): 7}

        with shop.traffic() as first:
            rolled_back = shop.manor("rollback", "--with-data", "--yes")
        assert re.search(r"and so are any to shop/mariadb since \S+ and to shop/sqlite since", rolled_back)
        assert shop.amounts() == before | dict.fromkeys(orders_of(first, "1"), 7)

        with shop.traffic() as second:
            shop.manor(*printed("to go back", rolled_back))
        given_up = damaged | dict.fromkeys(orders_of(first, "2"), 7)
        at_v2 = given_up | dict.fromkeys(orders_of(second, "2"), 7)
        assert shop.amounts() == at_v2
        assert open_discarded(shop, tmp_path, rolled_back) == given_up

        # Without continuous backups, the restore point is a set of backups.
        shop.manor("backup", "enable", LOCAL_REPOSITORY, "--window=off")
        at_v2[shop.order()] = 7
        assert "marked a restore point" in deploy_as_ci(shop, tmp_path, 3)
        with shop.traffic() as third:
            assert shop.manor("rollback", "--with-data", "--yes").count("hazard:") == 1
        assert shop.amounts() == at_v2 | dict.fromkeys(orders_of(third, "2"), 7)


def test_a_release_that_never_served_is_rolled_back_with_its_data(tmp_path):
    with open_shop(tmp_path, 1) as shop:
        before = {shop.order(): 7}
        shop.deploy(FAILING, "--version", "v2", status=1)
        assert shop.amounts() == dict.fromkeys(before, 0)
        assert "v2 was rolled back without its data" in shop.manor("rollback", "--with-data", "--yes", status=1)
        assert "v2 was rolled back" in shop.manor("status", status=1)
        shop.manor("rollback", "v1", "--with-data", "--yes")
        assert shop.amounts() == before
        assert "v2 was rolled back" not in shop.manor("status", status=None)

        before[shop.order()] = 7
        assert "`manor rollback -p shop v1 --with-data`" in shop.deploy(CRASHING, "--version", "v3", status=1)
        shop.manor("rollback", "--with-data", "--yes")
        assert shop.amounts() == before
        assert [shop.request(port)[-2:] for port in (WEB, API)] == [("1", "1")] * 2


def test_a_volume_that_the_release_has_added_is_empty_for_its_fix(tmp_path):
    with open_shop(tmp_path, 1) as shop:
        with_media = COMPOSE.replace("uploads:/uploads", "uploads:/uploads, media:/media")
        (tmp_path / "shop/compose.yaml").write_text(with_media.replace("{ uploads: ,", "{ media: , uploads: ,"))
        shop.deploy(2, "--version", "v2")
        shop.manor("exec", "web", "sh", "-c", "echo moved > /media/file")
        rolled_back = shop.manor("rollback", "--with-data", "--yes")
        assert "becomes empty" in rolled_back and rolled_back.count("hazard:") == 1

        shop.deploy(3, "--version", "v3")
        assert shop.manor("exec", "web", "sh", "-c", "echo new > /media/other; busybox ls /media").split() == ["other"]
        shop.manor(*printed("to go back", rolled_back), "--yes")
        assert shop.manor("exec", "web", "busybox", "ls", "/media").split() == ["file"]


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
