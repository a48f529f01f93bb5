"""Which snapshot a restore uses, and when a backup is due."""

import argparse
from datetime import datetime
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manor.backup.daemon import RETRY_AFTER_MS, is_due
from manor.backup.model import RECOVERY_WITHIN_MS, Snapshot, choose_snapshot
from manor.backup.protocol import Response
from manor.cli.backup_restore import _choose, parse_time
from manor.config.errors import ManorError
from manor.verwalter.backup_status import BackupFailure, VolumeBackupStatus


def snapshot(cluster, time, **fields):
    since = 100 if cluster == "new" else 0
    return Snapshot(id="", time=time, volume="a/b", node="n", cluster=cluster, method="live", since=since, **fields)


def chosen(snapshots, at=1000, now=1000):
    found = choose_snapshot(snapshots, "new", at, now)
    return found and found.time


def test_an_empty_volume_hides_nothing_until_it_is_restored_or_has_a_history():
    history = [snapshot("old", 10), snapshot("old", 20), snapshot("new", 110)]
    assert [chosen(history), chosen(history, at=19), chosen(history, at=9)] == [20, 10, None]
    assert chosen(history, now=RECOVERY_WITHIN_MS + 100) == 110
    history.append(snapshot("new", 120, restored=True))
    assert [chosen(history), chosen(history, at=119)] == [120, 20]


def test_of_two_running_clusters_each_restores_its_own():
    assert chosen([snapshot("old", 10), snapshot("new", 110), snapshot("old", 120)]) == 110
    assert chosen([snapshot("old", 10), snapshot("new", 110), snapshot("old", 120)], at=50) is None


def test_a_restore_does_not_hide_the_history_of_an_established_volume():
    late = 2 * RECOVERY_WITHIN_MS
    history = [snapshot("old", 10), snapshot("new", late), snapshot("new", late + 10, restored=True)]
    assert chosen(history, at=late, now=late + 20) == late


def choose(snapshots, name="a", volumes=(), excluded=(), **options):
    """The times of the backups that the command takes, and its warnings."""
    warnings, pins = [], dict.fromkeys(volumes, SimpleNamespace(backups=[]))
    schedule = {"roles": {"a": {"sandbox": "a", "no_backup": excluded}}}
    transfer = SimpleNamespace(pins=lambda: pins, schedule=lambda: schedule, say=warnings.append)
    nodes = SimpleNamespace(transfer=transfer, list_snapshots=lambda: Response(id="new", snapshots=snapshots))
    defaults = dict.fromkeys(("stored", "snapshot", "at", "from_cluster", "project_name"))
    found = _choose(nodes, name, argparse.Namespace(**defaults | options))
    return [one.time for one in found.values()], "\n".join(warnings)


def test_the_command_does_not_guess_between_clusters_or_snapshots():
    history = [replace(snapshot("old", 10), id="ab"), replace(snapshot("trial", 20, restored=True), id="ac")]
    with pytest.raises(ManorError, match="by the clusters old, trial"):
        choose(history)
    with pytest.raises(ManorError, match="several snapshots"):
        choose(history, snapshot="a")
    assert choose(history, from_cluster="old") == choose(history, snapshot="ab") == ([10], "")
    history[1] = replace(snapshot("new", 2**61), since=2**61)
    assert "passed over" in choose(history)[1]
    assert choose(history, from_cluster="this") == ([2**61], "")


def test_a_project_is_restored_without_outdated_backups_and_names_what_it_leaves():
    history = [replace(snapshot("new", 110), volume="a/cache"), snapshot("new", 900)]
    times, warnings = choose(history, volumes=["a/b", "a/cache", "a/fresh"], excluded=["cache"])
    assert times == [900]
    assert "a/cache is no longer backed up" in warnings and "a/fresh has no backup" in warnings
    assert choose(history, "a/cache", excluded=["cache"]) == ([110], "")


def test_a_missed_backup_is_made_up_for_and_a_failed_one_is_repeated():
    day, failure = 86_400_000, BackupFailure(cause="full", text="")
    assert not is_due(VolumeBackupStatus(since=1), "@daily", day - 1)
    assert is_due(VolumeBackupStatus(since=1), "@daily", day + 5_000_000)
    failed = VolumeBackupStatus(since=1, last_attempt=day, failure=failure)
    assert [is_due(failed, "@daily", day + RETRY_AFTER_MS + shift) for shift in (-1, 0)] == [False, True]


def test_times():
    now = datetime(2026, 12, 26, 12)
    assert parse_time("yesterday", now) == datetime(2026, 12, 26).timestamp() * 1000 - 1
    assert parse_time("3h ago", now) == datetime(2026, 12, 26, 9).timestamp() * 1000
    assert parse_time("1970-01-01T00:00:05Z") == 5999
    with pytest.raises(argparse.ArgumentTypeError):
        parse_time("soon")
