"""A stream notices when the repository no longer restores its real PostgreSQL as that is now."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from manor.data.backup import drill, on_node
from manor.data.backup.continuous import maintenance, moments
from manor.data.backup.continuous.postgres_server import find_server
from manor.data.backup.continuous.wal_files import read_control
from manor.data.backup.protocol import BackUp
from manor.host.kernel import process
from tests.data.backup.continuous.streamed import FILL, Streamed, kill_named, problems
from tests.data.backup.test_dumps import POSTGRES
from tests.data.backup.test_methods import node  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]


def test_the_settings_are_those_of_the_moment(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    volume = node.target(KEY).path
    (volume / "old.crt").touch()
    database.start_service()
    database.wait_until_covered()
    database.query("alter system set statement_timeout = 77000")
    script = "echo host all intruder all reject >> pg_hba.conf; rm old.crt; mkdir conf.d; echo a > conf.d/a.conf"
    assert database.run(f"cd /data; {script}; echo line > server.log").returncode == 0
    database.wait_until_covered()
    moment = database.moment()
    database.query("alter system set statement_timeout = 88000")
    database.wait_until_covered()
    database.restore_to(moment)
    assert database.query("show statement_timeout") == ["77s"]
    assert (volume / "pg_hba.conf").read_text().endswith("intruder all reject\n")
    assert (volume / "pg_hba.conf").stat().st_uid == (volume / "PG_VERSION").stat().st_uid != 0
    assert {"old.crt", "conf.d", "server.log"}.intersection(os.listdir(volume)) == {"conf.d"}
    assert len(database.listing().bases) <= database.generation


def test_a_restore_gets_all_writes_as_soon_as_the_repository_is_back(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service("from manor.data.backup.continuous import uploader; uploader.UPLOAD_EVERY_S = 3600")
    database.wait_until_covered()
    repository = Path(node.config().repository.location)
    repository.rename(repository.with_name("away"))
    for number in range(1, 7):  # more changes than a node keeps for an upload
        database.query(f"alter system set statement_timeout = {number}0000")
        maintenance.upload_wal(node, "shop")
    wait_until(lambda: "the repository does not exist" in (problems(database) or ""), "the problem")
    repository.with_name("away").rename(repository)
    database.query("insert into t values (1)")
    moment = database.moment()
    database.wait_until_covered()
    database.restore_to(moment)
    assert database.rows() == [0, 1]


def test_a_new_tablespace_ends_the_stream_before_it(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service("increments.EVERY_S = 1")
    database.query("insert into t values (1)")
    database.wait_until_covered()
    database.query("create tablespace fast location $$/wal$$")
    created = database.moment()
    database.query("alter table t set tablespace fast")
    wait_until(lambda: "could not be copied" in (problems(database) or ""), "the problem", tolerate=NODE_ERRORS)
    assert "outside this volume" in database.continuity().obstacle
    assert database.continuity().every_s < 1800
    [last] = database.replays()
    assert last.time < created

    database.restore_from(last)
    assert database.rows() == [0, 1]
    database.wait_until_covered()
    wait_until(lambda: problems(database) is None, "the end of the problem", tolerate=NODE_ERRORS)


@pytest.mark.parametrize("kind", ["bases", "settings"])
def test_a_lost_snapshot_is_a_problem_until_a_new_base(machine, node, request, kind):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service("span_summary._CHECK_EVERY_S = span_summary._LISTINGS_APART_S = 2")
    database.wait_until_covered()
    database.query("alter system set statement_timeout = 77000")
    database.wait_until_covered()
    with node.locked(KEY):  # which delays that base
        node.restic().run_unlocking(["forget", *(one.id for one in getattr(database.listing(), kind))])
        wait_until(lambda: "is interrupted" in (problems(database) or ""), "the problem", tolerate=NODE_ERRORS)
        assert problems(database).endswith("is interrupted: the repository has lost a part of what was stored")
    database.wait_until_covered()
    wait_until(lambda: problems(database) is None, "the end of the problem", tolerate=NODE_ERRORS)
    database.restore_from(max(database.replays(), key=lambda one: one.time))
    assert database.query("show statement_timeout") == ["77s"]


def test_a_manual_backup_starts_a_base_and_a_drill_sets_the_logins(machine, node, request):  # noqa: F811
    variables = "POSTGRES_USER: shop, POSTGRES_PASSWORD: one"
    database = Streamed(machine, node, request, settings="-c synchronous_standby_names=absent", variables=variables)
    database.start_service()
    database.wait_until_covered()
    on_node.perform(node, BackUp(volume=KEY))

    def bases():
        return (listing := database.listing()).bases_of(listing.pieces)

    wait_until(lambda: len(bases()) == 2, "a second base", tolerate=NODE_ERRORS)
    assert len(moments.spans(database.listing())) == 1
    assert drill.run_drill(node, KEY).text.count("set the logins `shop`") == 2


def test_a_power_loss_keeps_what_was_received_and_not_yet_uploaded(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service("from manor.data.backup.continuous import uploader; uploader.UPLOAD_EVERY_S = 3600")
    database.wait_until_covered()
    database.query(f"{FILL}; insert into t values (1)")
    database.query(f"{FILL}; select pg_switch_wal(); insert into t values (2)")  # a recovery deletes earlier segments
    moment = database.moment()
    [state] = node.directory.glob(f"volumes/{KEY}/streams/*/state.json")
    database.query("insert into t values (3)")
    wait_until(lambda: json.loads(state.read_text())["piece"]["until"] > moment, "a flush")
    database.kill_service()
    kill_named(database, "postgres")
    machine.stop()
    state.write_text(state.read_text().replace(process.boot_id(), "an earlier boot"))
    database.start()
    database.start_service()
    database.wait_until_covered()
    assert len(moments.spans(database.listing())) == 1
    database.restore_to(moment)
    assert database.rows() == [0, 1, 2]


def test_a_standby_gets_increments(machine, node, request):  # noqa: F811
    start = POSTGRES.format(options="").replace("exec", "touch standby.signal; exec")
    database = Streamed(machine, node, request, start)
    database.start_service("increments.EVERY_S = 1")
    wait_until(lambda: database.listing().increments, "an increment", tolerate=NODE_ERRORS)
    assert "it is a standby" in database.continuity().obstacle


def test_a_server_in_single_user_mode_is_not_blamed_for_refusing(machine, node, request):  # noqa: F811
    single = "while [ -e /wal/single ]; do sleep 0.1; done | gosu app postgres --single -D /data shop"
    database = Streamed(machine, node, request, POSTGRES.format(options="").replace("exec", f"{single}; exec"))
    target = node.target(KEY)
    assert find_server(target) is not None
    machine.stop()
    (node.target("shop/wal").path / "single").touch()
    with ThreadPoolExecutor(1) as pool:
        started = pool.submit(database.start)
        try:
            wait_until(lambda: read_control(target.path, ".").is_in_production, "that server")
            assert find_server(target) is None
        finally:
            (node.target("shop/wal").path / "single").unlink()
        started.result()
