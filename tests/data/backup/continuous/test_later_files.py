"""Between two increments, a file is as at the moment or as in the earlier one, and never as it was afterwards."""

import contextlib
import os
import sqlite3
import stat
import subprocess
import sys
import time

import pytest
from msgspec.structs import replace

from manor.data.backup import paused_copy, restore
from manor.data.backup.choice.candidates import with_later_files
from manor.data.backup.continuous import increments, later_files
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.model import BackupFailed
from manor.data.backup.node import now_ms
from manor.data.backup.restic import Restic
from tests.data.backup.continuous.streamed import pin_volume, turn_on
from tests.data.backup.test_node import KEY, node  # noqa: F401

pytestmark = [pytest.mark.system, pytest.mark.slow]


@pytest.fixture
def between(node, monkeypatch):  # noqa: F811
    """Run a script before an increment, the moment and the next one. Return the order and the moment's tree."""
    monkeypatch.setattr(paused_copy, "_COARSE_NS", 0)
    pin_volume(node)
    turn_on(node)
    volume = node.target(KEY).path

    def run(script):
        time.sleep(0.05)
        subprocess.run(["bash", "-ec", script], cwd=volume, check=True)
        time.sleep(0.05)

    def between(first, until_moment, afterwards):
        run(first)
        increments.back_up_changes(node, KEY, is_streamable=True)
        run(until_moment)
        moment, tree = now_ms(), tree_of(volume)
        run(afterwards)
        increments.back_up_changes(node, KEY, is_streamable=True)
        earlier, later = sorted(list_continuous(node.restic()).increments, key=lambda one: one.sequence)
        return with_later_files(earlier, [later], moment, is_current=True), tree

    return between


def tree_of(top):
    def describe(path):
        status = path.lstat()
        content = os.readlink(path) if path.is_symlink() else path.read_text("latin-1") if path.is_file() else None
        return stat.filemode(status.st_mode), status.st_uid, content

    return {str(path.relative_to(top)): describe(path) for path in (top, *top.rglob("*"))}


def fetched(node, order):  # noqa: F811
    return tree_of(restore.fetch(node, order, node.directory.with_name("fetched")).data)


def test_old_dates_and_renames_bring_in_nothing_from_after_the_moment(node, between):  # noqa: F811
    order, tree = between(
        "echo outdated > settings.bak; echo good > settings; echo first > a; echo second > b;"
        " mkdir live old; echo in use > live/page; echo kept > old/file",
        "mkdir staging; echo draft > staging/page",
        "cp -p settings.bak settings; mv a b; touch -d 2001-01-01 unpacked; chmod 777 settings.bak;"
        " mv old renamed; rm -r live; mv staging live; touch live/later",
    )
    assert fetched(node, order) == {path: file for path, file in tree.items() if not path.startswith("staging")}


@pytest.mark.parametrize("is_large", [False, True])
def test_what_was_not_changed_again_is_as_at_the_moment(node, between, monkeypatch, is_large):  # noqa: F811
    if is_large:
        monkeypatch.setattr(later_files, "_PATTERN_RUNS_MAX", 0)
    else:
        monkeypatch.setattr(later_files, "_PATTERNS_AT_ONCE", 4)
    order, tree = between(
        r"mkdir -p busy quiet/old quiet/kind; echo 1 | tee secret quiet/{gone,old/file} quiet/$'d\xe9j\xe0'",
        r"""chmod 600 secret; mkdir -p repo/refs/heads; chown 7 repo; chmod 2750 repo/refs; ln -s /etc link
        echo 2 | tee busy/before $'caf\xe9' $'a "b"\\\n\u00a0[c]*'; touch -d 2099-01-01 future
        mkdir $'\xff'; echo 3 > $'\xff/\xfe'; rm quiet/gone quiet/$'d\xe9j\xe0'; mv quiet/old quiet/new
        rmdir quiet/kind; echo 4 > quiet/kind; echo 5 > quiet/$'d\xe8j\xe0'""",
        r"echo 6 | tee busy/after $'caf\xe8'",
    )
    restored = fetched(node, order)
    assert tree.items() <= restored.items()
    assert restored.keys() - tree.keys() == {"quiet/gone", "quiet/old", "quiet/old/file", "quiet/d\udce9j\udce0"}


def test_a_deleted_file_stays_deleted_if_nothing_has_changed_since(node, between):  # noqa: F811
    order, tree = between(r"mkdir old; touch gone old/file $'\xe9'", r"rm gone; mv old new; mv $'\xe9' $'\xe8'", ":")
    assert fetched(node, order) == tree
    assert "gone" in fetched(node, replace(order, later_files=replace(order.later_files, witness="")))


def test_a_file_that_was_moved_before_the_moment_and_deleted_after_it_is_at_its_old_place(node, between):  # noqa: F811
    order, _ = between(
        "mkdir inbox done uploads; echo text | tee inbox/contract uploads/photo",
        "mv inbox/contract done/; mv uploads store; ln -s store uploads",
        "rm -r done/contract store",
    )
    restored = fetched(node, order)
    assert restored["inbox/contract"][2] == restored["uploads/photo"][2] == "text\n"


def test_a_later_file_is_measured_and_gets_its_holes(node, between, tmp_path):  # noqa: F811
    order, _ = between("touch first", "truncate -s 8M sparse; echo z >> sparse", ":")
    assert restore.measure(node, order, "").needed > 8 << 20
    assert (restore.fetch(node, order, tmp_path / "fetched").data / "sparse").stat().st_blocks * 512 < 1 << 20


def test_a_restore_fails_if_it_differs_from_its_order(node, between, monkeypatch):  # noqa: F811
    order, _ = between("touch first", "touch second", "touch third")
    changed_at = later_files.last_change(node.restic(), order)
    with pytest.raises(BackupFailed, match="still being taken at that moment"):
        fetched(node, replace(order, later_files=replace(order.later_files, moment=changed_at - 1)))

    run = Restic.run
    monkeypatch.setattr(
        Restic,
        "run",
        lambda self, words, **options: run(self, [word.replace("/second", "/none") for word in words], **options),
    )
    with pytest.raises(BackupFailed, match="restic has not restored 'second'"):
        fetched(node, order)


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("later", [1500, 50_000])
def test_a_hundred_thousand_uploads_return_to_a_moment(node, between, later):  # noqa: F811
    def uploads(first, last):
        return f"for n in {{{first}..{last}}}; do echo $n > flat/$n; done"

    order, tree = between(
        f"mkdir flat; {uploads(1, 100_000 - later)}",
        uploads(100_001 - later, 100_000),
        f"{uploads(100_001, 101_000)}; rm flat/1??; cp -p flat/2 flat/3",
    )
    assert fetched(node, order) == tree


@pytest.mark.parametrize("afterwards", ["sql 'delete from t'", "mv app.db renamed.db"])
def test_uploads_beside_sqlite_reach_the_moment_without_the_database(node, between, tmp_path, afterwards):  # noqa: F811
    program = "import sqlite3, sys; sqlite3.connect('app.db').executescript(sys.argv[1])"
    sql = f'sql() {{ {sys.executable} -c "{program}" "$1"; }}; '
    snapshot, _ = between(
        f"{sql}sql 'create table t as select 1'; echo 1 > early",
        "echo 2 > late; touch app.db-journal",
        f"{sql}{afterwards}; echo 3 > too-late",
    )
    data = restore.fetch(node, snapshot, tmp_path / "fetched").data
    assert sorted(os.listdir(data)) == ["app.db", "early", "late"]
    with contextlib.closing(sqlite3.connect(data / "app.db")) as database:
        assert database.execute("select * from t").fetchall() == [(1,)]
    assert snapshot.reaches == snapshot.time
