"""Each restore of a real PostgreSQL begins a timeline, so its own archive and its stream go on working."""

import os
import re

import pytest

from manor.data.backup import restore, take
from manor.data.backup.continuous import wal_files
from manor.data.backup.model import BackupFailed
from manor.host.volumes.disk.volume import Volume
from tests.data.backup.continuous.streamed import FILL, Streamed
from tests.data.backup.test_dumps import POSTGRES
from tests.data.backup.test_methods import SERVERS, node  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.system import releases
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]
OTHER_VERSIONS = [
    pytest.param(name, marks=[pytest.mark.backups, pytest.mark.skipif(not SERVERS, reason="no servers")])
    for name in ("postgres11", "postgres18")
]
WITHOUT_HISTORY_FILES = "8edf0a91"
ARCHIVING = "-c archive_mode=on -c 'archive_command=test ! -f /wal/%f && busybox cp %p /wal/%f'"


@pytest.fixture(scope="module", autouse=True)
def earlier_release():
    """Install it before `node` enters a network of its own, where nothing can be downloaded."""
    releases.check_out(WITHOUT_HISTORY_FILES)


def timeline(database):
    return int(database.query("select timeline_id from pg_control_checkpoint()")[0])


def stream_around_a_moment(database):
    """Return a moment between the rows 1 and 2, once the repository has both."""
    database.start_service()
    database.wait_until_covered()
    database.query("insert into t values (1)")
    moment = database.moment()
    database.query("insert into t values (2)")
    database.wait_until_covered()
    return moment


def undeploy(database):
    database.machine.stop()
    database.machine.processes({})
    database.node.schedule_file.unlink()


def write_and_archive(database, number):
    database.query(f"insert into t values ({number})")
    [segment] = database.query("select pg_walfile_name(pg_switch_wal())")
    archive = database.node.target("shop/wal").path
    statuses = database.node.target(KEY).path / "pg_wal/archive_status"
    wait_until(lambda: (archive / segment).exists() and not any(statuses.glob("*.ready")), "the archiver")
    assert database.query("select failed_count from pg_stat_archiver") == ["0"]
    return sorted(os.listdir(archive))


@pytest.mark.parametrize("servers", [None, *OTHER_VERSIONS])
def test_the_databases_own_archive_gets_each_new_timeline_whole(machine, node, request, servers):  # noqa: F811
    database = Streamed(machine, node, request, settings=ARCHIVING, servers=servers)
    volume = node.target(KEY).path
    if servers != "postgres11":  # as a recovery by hand leaves it
        database.query("alter system set recovery_target_time = $$2001-01-01 00:00+00$$")
    settings = (volume / "postgresql.auto.conf").read_text()
    files = set(os.listdir(volume))
    paused = take.back_up(node, KEY)
    database.start_service()
    database.wait_until_covered()
    write_and_archive(database, 1)
    moment = database.moment()
    write_and_archive(database, 2)
    database.wait_until_covered()

    for number, rows in ((2, [0, 1]), (3, [0, 1]), (4, [0])):
        database.restore_to(moment) if 1 in rows else database.restore_from(paused)
        assert (timeline(database), database.rows()) == (number, rows)
        assert (volume / "postgresql.auto.conf").read_text() == settings
        assert set(os.listdir(volume)) - files <= {"recovery.done"}
        archived = write_and_archive(database, 10 * number)
        assert f"{number:08X}.history" in archived
        fork = (volume / f"pg_wal/{number:08X}.history").read_text().split()[1]
        first = int(fork.partition("/")[2], 16) >> 20
        own = [int(name[16:], 16) for name in archived if name.startswith(f"{number:08X}") and len(name) == 24]
        assert own == list(range(first, own[-1] + 1))
    database.wait_until_covered()


def test_a_restore_drops_and_names_the_replication_slots(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request, settings="-c wal_level=logical")
    database.query("select pg_create_logical_replication_slot($$sync$$, $$pgoutput$$)")
    database.query("select pg_create_physical_replication_slot($$standby$$, true)")
    paused = take.back_up(node, KEY)
    moment = stream_around_a_moment(database)
    [replay] = database.replays(moment)
    base = node.restic().run(["ls", replay.id]).decode()
    assert "pg_replslot/sync.dropped" in base and "pg_replslot/sync/" not in base
    for snapshot, rows in ((replay, [0, 1]), (paused, [0])):
        database.restore_from(snapshot)
        assert (database.rows(), database.query("select slot_name from pg_replication_slots")) == (rows, [])
        assert list(restore.read_notes(node.target(KEY)).dropped_slots) == ["standby", "sync"]
        database.query("select pg_create_logical_replication_slot($$sync$$, $$pgoutput$$)")


@pytest.mark.parametrize("servers", [None, *OTHER_VERSIONS])
def test_a_moment_between_a_restore_and_the_next_base_comes_from_the_earlier_base(
    machine,  # noqa: F811
    node,  # noqa: F811
    request,
    servers,
    monkeypatch,
):
    start = POSTGRES.format(options="--wal-segsize=1").replace(
        "exec gosu", "busybox chmod u+r *; exec gosu"
    )  # new ctimes
    database = Streamed(machine, node, request, start, servers=servers)
    database.start_service()
    database.wait_until_covered()
    database.query("alter system set statement_timeout = 77000")
    database.query(f"{FILL}; insert into t values (1)")
    before_mistake = database.moment()
    database.query("insert into t values (2)")
    database.wait_until_covered()
    [snapshot] = database.replays(before_mistake)
    restore.stage(node, snapshot, KEY, "transfer")
    with node.locked(KEY):  # which delays that base
        database.swap()
        untouched = database.moment()
        wait_until(lambda: database.query("select 1 from pg_stat_replication"), "the next stream")
        database.query("alter system set statement_timeout = 88000")
        wait_until(lambda: any(node.directory.glob(f"volumes/{KEY}/streams/*/settings/*-*")), "the saved settings")
        database.query(f"{FILL}; insert into t values (3)")
        written = database.moment()
        database.query("insert into t values (4)")
    database.wait_until_covered()

    for moment, rows, timeout in ((written, [0, 1, 3], "88s"), (untouched, [0, 1], "77s")):
        earlier = timeline(database)
        database.restore_to(moment)
        assert (database.rows(), database.query("show statement_timeout")) == (rows, [timeout])
        assert timeline(database) == earlier + 1
    database.wait_until_covered()

    [forked] = [one for one in database.replays(written) if one.generation == 2]
    with monkeypatch.context() as patch:  # as if the WAL came from a second copy, and the node were a new one
        patch.setattr(wal_files, "HISTORY_NAME", re.compile("(?!)"))
        database.restore_from(forked)
    assert database.rows() == [0, 1, 3]

    undeploy(database)
    database.restore_from(forked)
    assert database.rows() == [0, 1, 3]


@pytest.mark.parametrize("release", [None, WITHOUT_HISTORY_FILES])
def test_a_promoted_database_is_restored_and_streamed_again(machine, node, request, release):  # noqa: F811
    database = Streamed(machine, node, request)
    database.restore_from(take.back_up(node, KEY))
    history = node.target(KEY).path / "pg_wal/00000002.history"
    original = history.read_text()
    database.start_service(release=release)
    database.query("insert into t values (1)")
    database.wait_until_covered()
    database.kill_service()
    [snapshot] = database.replays()
    machine.stop()
    Volume(node.target(KEY).path).remove()

    database.restore_from(snapshot)
    assert (timeline(database), database.rows()) == (3, [0, 1])
    assert (history.read_text() == original) == (release is None)
    database.start_service()
    database.wait_until_covered()


def test_the_stream_of_an_earlier_release_goes_on(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service(release=WITHOUT_HISTORY_FILES)
    database.wait_until_covered()
    database.query("alter system set statement_timeout = 77000")
    database.kill_service()
    database.start_service()
    database.query("insert into t values (1)")
    database.wait_until_covered()
    assert len(database.listing().bases) == 1
    database.restore_to(None)
    assert (database.rows(), database.query("show statement_timeout")) == ([0, 1], ["77s"])


def test_without_a_deployed_service_the_first_start_recovers(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    [snapshot] = database.replays(stream_around_a_moment(database))
    undeploy(database)
    database.restore_from(snapshot)
    assert (timeline(database), database.rows()) == (2, [0, 1])
    assert "restore_command" not in (node.target(KEY).path / "postgresql.auto.conf").read_text()


def test_a_database_that_does_not_log_all_changes_recovers_as_after_a_crash(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request, settings="-c wal_level=minimal -c max_wal_senders=0")
    database.restore_from(take.back_up(node, KEY))
    assert (timeline(database), database.rows()) == (1, [0])


def test_an_image_that_deletes_the_request_and_pg_hba_conf_gets_the_moment(machine, node, request):  # noqa: F811
    tidy = (
        "echo local all,replication all trust > /hba; echo host all all all trust >> /hba; rm -f pg_hba.conf *.signal"
    )
    start = POSTGRES.format(options="--wal-segsize=1").replace("exec gosu", f"{tidy}; exec gosu")
    variables = "POSTGRES_USER: shop, POSTGRES_PASSWORD_FILE: /data/PG_VERSION"
    database = Streamed(
        machine, node, request, start, "-c hba_file=/hba -c password_encryption=md5", variables=variables
    )
    database.query("set password_encryption = $$scram-sha-256$$; alter role shop password $$old$$")
    database.restore_to(stream_around_a_moment(database))
    assert database.rows() == [0, 1]
    assert restore.read_notes(node.target(KEY)).logins == "`shop`"
    assert database.query("select left(rolpassword, 5) from pg_authid where rolname = user") == ["SCRAM"]
    assert "hot_standby" not in (node.target(KEY).path / "postgresql.auto.conf").read_text()


def test_a_replay_that_writes_outside_the_volume_fails(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service(release=WITHOUT_HISTORY_FILES)  # which also streams past a new tablespace
    database.wait_until_covered()
    database.query("create tablespace fast location $$/wal$$")
    database.query("alter table t set tablespace fast")
    database.wait_until_covered()
    with pytest.raises(BackupFailed, match=r"had the tablespace \d+ in '/wal', which this backup lacks"):
        restore.stage(node, database.replays()[0], KEY, "transfer")
