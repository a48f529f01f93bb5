"""Increments of real MariaDB, SQLite and Redis, taken under steady transactions and then restored."""

import pytest

from manor.data.backup import paused_copy, restore, take
from manor.data.backup.continuous import increments
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.node import now_ms
from manor.host.volumes.disk.volume import Volume
from tests.data.backup.continuous.transfers import MariaDb, Redis, Sqlite, open_bank
from tests.data.backup.test_methods import node, start_service  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]
INCREMENTS = 4
# The logs are small and the saves frequent, so that checkpoints and rewrites happen during the copies.
REWRITES = "--auto-aof-rewrite-min-size 1 --auto-aof-rewrite-percentage 1"
ENGINES = [
    pytest.param(MariaDb(), id="mariadb", marks=pytest.mark.backups),
    pytest.param(Sqlite("wal"), id="sqlite-wal"),
    pytest.param(Sqlite("delete"), id="sqlite-rollback"),
    pytest.param(Redis("--save 1 1"), id="redis-rdb"),
    pytest.param(Redis(f"--appendonly yes {REWRITES}"), id="redis-aof", marks=pytest.mark.backups),
]


def take_increment(node):  # noqa: F811
    increment = increments.back_up_changes(node, KEY, is_streamable=True)
    assert increment.protected_until, increment.obstacle


def listed(node):  # noqa: F811
    return sorted(list_continuous(node.restic()).increments, key=lambda snapshot: snapshot.sequence)


def restore_from(snapshot, machine, node):  # noqa: F811
    restore.stage(node, snapshot, KEY, f"transfer{snapshot.sequence}")
    machine.stop()
    Volume(node.target(KEY).path).activate(f"transfer{snapshot.sequence}")
    start_service(machine)


@pytest.mark.parametrize("engine", ENGINES)
def test_each_increment_restores_whole_transactions_up_to_its_time(machine, node, engine):  # noqa: F811
    with open_bank(machine, node, engine, accounts=2000) as bank:

        def wait_for_transfers():
            now = now_ms()
            wait_until(lambda: all(sum(one.sent_ms > now for one in own) > 50 for own in bank.requests), "transfers")

        began_at = []
        with bank.under_load():
            for _ in range(INCREMENTS):
                wait_for_transfers()
                began_at.append(now_ms())
                take_increment(node)
            wait_for_transfers()
        assert not any(request.has_failed for own in bank.requests for request in own)

        for began_ms, snapshot in zip(began_at, listed(node), strict=True):
            assert snapshot.method == engine.method
            restore_from(snapshot, machine, node)
            assert bank.send(engine.check) == engine.passed
            counts = bank.counts()
            assert bank.balances() == bank.balances_after(counts)
            for count, own in zip(counts, bank.requests, strict=True):
                acknowledged = sum(request.ended_ms < began_ms for request in own)
                sent = sum(int(request.sent_ms) <= snapshot.time for request in own)
                assert 0 < acknowledged <= count <= sent < len(own)


def test_what_redis_saves_during_the_upload_stays_out_of_the_increment(machine, node, monkeypatch):  # noqa: F811
    with open_bank(machine, node, Redis("--dir /data/own --dbfilename cache"), accounts=1) as bank:
        store = take.store

        def store_after_a_save(*arguments, **options):
            bank.send("set mistake 1\nsave")
            return store(*arguments, **options)

        monkeypatch.setattr(take, "store", store_after_a_save)
        take_increment(node)
        restore_from(*listed(node), machine, node)
        assert bank.send("exists 1\nexists mistake") == ["1", "0"]


def test_an_idle_redis_gets_no_further_increment(machine, node, monkeypatch):  # noqa: F811
    monkeypatch.setattr(paused_copy, "_COARSE_NS", 0)
    with open_bank(machine, node, Redis(), accounts=1):
        for _ in range(3):
            take_increment(node)
        assert len(listed(node)) == 1
