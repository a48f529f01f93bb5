"""Which snapshot a restore uses, and when a backup is due."""

from manor.data.backup.due import RETRY_AFTER_MS, is_due
from manor.data.backup.model import RECOVERY_WITHIN_MS, choose_snapshot
from manor.data.backup.snapshots import FileBackup
from manor.model.backup_status import BackupFailure, VolumeBackupStatus


def snapshot(cluster, time, **fields):
    since = 100 if cluster == "new" else 0
    return FileBackup(id="", time=time, volume="a/b", node="n", cluster=cluster, method="live", since=since, **fields)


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


def test_a_missed_backup_is_made_up_for_and_a_failed_one_is_repeated():
    day, failure = 86_400_000, BackupFailure(cause="full", text="")
    assert not is_due(VolumeBackupStatus(since=1), "@daily", day - 1)
    assert is_due(VolumeBackupStatus(since=1), "@daily", day + 5_000_000)
    failed = VolumeBackupStatus(since=1, last_attempt=day, failure=failure)
    assert [is_due(failed, "@daily", day + RETRY_AFTER_MS + shift) for shift in (-1, 0)] == [False, True]
