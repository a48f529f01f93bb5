"""A clock that jumps changes neither which backup is restored, nor which are kept, nor that backups go on."""

import os
import random
import shutil
import subprocess
import time

import pytest
from msgspec.structs import replace

from manor.data.backup import daemon, drill, history, paused_copy, take
from manor.data.backup.choice.newest import find_newest
from manor.data.backup.due import is_due
from manor.data.backup.history import UnclearChoice, expired
from manor.data.backup.pending_swap import is_being_replaced
from manor.data.backup.snapshots import STORED
from manor.host.volumes.disk.volume import Volume
from manor.model.backup_status import Drill, VolumeBackupStatus
from manor.model.volumes.pin import RestorePoint
from manor.verwalter.backup_files import read_backup_status
from tests.data.backup.test_identity import schedule_pin
from tests.data.backup.test_node import KEY, configure, make_node, node  # noqa: F401
from tests.data.backup.test_restore_plan import DATA, HOUR, facts, pin, plan, taken

MONTH = 30 * 24  # in hours
START = 100 * MONTH


def numbered(*hours, of=None, first=1):
    """Backups in the order in which they were taken, dated in hours since START."""
    return [taken(START + hour, of, sequence=sequence) for sequence, hour in enumerate(hours, first)]


def restored(snapshots, now, volume=None, at=None):
    cluster = facts(snapshots, {DATA: volume or pin()}, now=(START + now) * HOUR)
    result = plan(cluster, at=None if at is None else (START + at) * HOUR)
    return result.steps[0].snapshot, [*result.warnings, *result.hazards]


@pytest.mark.parametrize("now", [5, 2 * MONTH])
@pytest.mark.parametrize("hours", [(1, 2 + MONTH, 3, 4), (1, 2, 3 - MONTH, 4), (1 + MONTH, 2 + MONTH, 3 + MONTH, 4)])
def test_the_last_backup_is_restored_after_a_jump(hours, now):
    assert restored(numbered(*hours), now)[0].sequence == 4


@pytest.mark.parametrize("jump", [MONTH, -MONTH])
def test_the_last_backup_is_restored_with_a_warning_if_its_date_is_wrong(jump):
    snapshot, [warning] = restored(numbered(1, 2, 3 + jump), 4)
    assert snapshot.sequence == 3
    assert "so the clock of a was wrong" in warning


def test_backups_from_before_their_volume_existed_are_the_misdated_ones():
    created = pin("a", START)
    snapshots = numbered(1, 2 - 48, 3 - 48, of=created)
    traced = history.trace(snapshots, "own", created, (START + 4) * HOUR)
    assert [one.is_misdated((START + 4) * HOUR) for one in traced] == [False, True, True]
    assert restored(snapshots, 4, created, at=2)[0].sequence == 1


def test_the_only_backup_of_a_generation_is_misdated_if_it_precedes_that():
    created = pin("a", START)
    increment = taken(START - 1, created, sequence=9, is_continuous=True)
    assert restored([*numbered(1, of=created), increment], 4, created, at=2)[0].sequence == 1
    (traced,) = history.trace([increment], "own", created, (START + 4) * HOUR)
    assert (traced.time, traced.is_misdated((START + 4) * HOUR)) == ((START + 4) * HOUR, True)


@pytest.mark.parametrize("hours", [(-3, -2, -1), (10, 1, 2, 3)])
def test_a_backup_that_may_be_later_than_its_date_is_named(hours):
    created = pin("a", START)
    snapshot, [warning] = restored(numbered(*hours, of=created), 20, created, at=5)
    assert snapshot.sequence == len(hours) and "may be from after the requested time" in warning


def test_a_wrong_clock_of_the_operator_does_not_change_the_choice():
    for now in (-MONTH, MONTH):
        assert restored(numbered(1, 2, 3), now)[0].sequence == 3
    assert restored(numbered(1, 2, 3), MONTH, at=2)[0].sequence == 2


@pytest.mark.parametrize("seed", range(20))
def test_a_requested_time_never_gives_later_data(seed):
    rng = random.Random(seed)
    jumps = dict.fromkeys(rng.sample(range(5, 30), 4), rng.choice([MONTH, -MONTH]))
    snapshots = numbered(*(hour + jumps.get(hour, 0) for hour in range(1, 30)))
    rng.shuffle(snapshots)
    for at in range(1, 30):
        snapshot, warnings = restored(snapshots, 30, at=at)
        assert snapshot.sequence == max(hour for hour in range(1, at + 1) if hour not in jumps)
        assert bool(warnings) or at not in jumps


def test_a_backup_from_the_future_that_cannot_be_ordered_is_not_guessed():
    stored = taken(START + 3, method=STORED, generation=0)
    for snapshots in ([taken(START + MONTH), taken(START + 3)], [*numbered(1, 2 + MONTH), stored]):
        with pytest.raises(UnclearChoice, match=r"clock of a was wrong.*a72003 of .* may be newer; choose one with"):
            restored(snapshots, 4)
    assert restored([taken(START + MONTH), *numbered(3)], 4)[0].sequence == 1


def test_a_backup_from_the_future_is_not_stale_after_a_move_and_stays_rejected():
    first, moved = pin("b", START), pin("a", START + 5)
    snapshots = numbered(1, 2 + MONTH, 3, of=first)
    assert not any(one.stale for one in history.trace(snapshots, "own", moved, (START + 6) * HOUR))

    point = RestorePoint(backup_ts=(START + 1) * HOUR, generation=(START + 5) * HOUR)
    went_back = replace(moved, restore_point=point)
    assert restored(numbered(1, 2 + MONTH, of=pin("a", START)), 6, went_back)[0].sequence == 1


def test_a_stored_backup_can_be_the_newest_in_a_generation_that_a_wrong_clock_has_named():
    ahead = pin("a", START + MONTH)
    stored = taken(START + 3, ahead, method=STORED, generation=0)
    assert restored([*numbered(1, 2, of=ahead), stored], 4, ahead)[0].method == STORED


@pytest.mark.parametrize("jump", [2 * MONTH, -2 * MONTH])
def test_a_jump_costs_retention_one_place_and_not_the_backup_before_a_restore(jump):
    before, after = pin("a", START), pin("a", START + 30)
    snapshots = [*numbered(1, 25, of=before), *numbered(49, 73, 97, 98 + jump, of=after, first=3)]

    def kept(keep):
        gone = expired(snapshots, "own", after, keep)
        return [snapshot.sequence for snapshot in snapshots if snapshot.id not in gone]

    assert kept({"daily": 3}) == [2, 4, 5, 6]
    snapshots += numbered(99, of=after, first=7)
    assert kept({"last": 1}) == [2, 7]


def test_backups_and_drills_go_on_after_a_jump_in_either_direction():
    now = START * HOUR + HOUR
    for jumped in (now + MONTH * HOUR, now - MONTH * HOUR):
        for previous, present in ((now, jumped), (jumped, now)):
            status = VolumeBackupStatus(
                since=1, last_attempt=previous, last_good=1, drill=Drill(time=previous, text="")
            )
            assert is_due(status, "@daily", present) and drill.is_due(status, "@weekly", present)
            assert not is_due(status, "@daily", previous) and not drill.is_due(status, "@weekly", previous)


@pytest.mark.system
def test_nothing_waits_for_a_time_that_a_wrong_clock_has_recorded(tmp_path, monkeypatch):
    own, expiring = make_node(tmp_path), []
    configure(own, "old")
    schedule_pin(own)
    now = daemon.now_ms()
    future = now + MONTH * HOUR
    own.update_status(KEY, last_attempt=now + 30_000, last_good=future, retention_retry=future)
    monkeypatch.setattr(daemon, "expire_backups", lambda _, keys: expiring.extend(keys))
    daemon.take_due_backups(own)
    daemon.publish_due_times(own)
    assert expiring == [KEY]
    assert read_backup_status(own.status_file).due[KEY] <= daemon.now_ms()

    with Volume(own.target(KEY).path).staging("abandoned") as data:
        pass
    assert is_being_replaced(own, KEY)
    os.utime(data.with_name("complete"), (future / 1000, future / 1000))
    assert not is_being_replaced(own, KEY)


@pytest.mark.system
def test_files_from_the_future_do_not_count_as_changing(tmp_path, monkeypatch):
    target = make_node(tmp_path).target(KEY)
    (target.path / "table").write_bytes(b"rows")
    (tmp_path / "work").mkdir()
    monkeypatch.setattr(paused_copy, "EXPECTED_PAUSE_MAX_S", 0)
    monkeypatch.setattr(paused_copy, "SHORT_COPY_BYTES", 0)
    monkeypatch.setattr(time, "time_ns", lambda: int((time.time() - MONTH * 3600) * 1e9))
    assert (paused_copy.copy_volume(target, tmp_path / "work").source / "table").read_bytes() == b"rows"


@pytest.mark.system
@pytest.mark.slow
def test_restic_keeps_the_order_in_which_backups_were_taken(node, tmp_path, monkeypatch):  # noqa: F811
    schedule_pin(node)
    wrapper = tmp_path / "bin/restic"
    wrapper.parent.mkdir()
    date = subprocess.check_output(["date", "-d", "1 month", "+%F %T"], text=True).strip()
    script = f'case " $* " in *" backup "*) set -- "$@" --time "{date}";; esac; exec {shutil.which("restic")} "$@"'
    wrapper.write_text(f"#!/bin/sh\n{script}\n")
    wrapper.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
        take.back_up(node, KEY)
    node.status_file.unlink()  # the numbers are in the repository
    last = take.back_up(node, KEY)

    snapshots = node.restic().snapshots(KEY)
    assert [snapshot.sequence for snapshot in snapshots] == [2, 1]
    traced = history.trace(snapshots, "old", node.pin(KEY), daemon.now_ms())
    assert find_newest(traced, "old", node.pin(KEY), None, daemon.now_ms()).snapshot.id.startswith(last.id)
    assert take.apply_retention(node, KEY)
    assert [snapshot.sequence for snapshot in node.restic().snapshots(KEY)] == [2]
