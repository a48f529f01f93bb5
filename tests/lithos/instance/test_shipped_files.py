"""Updates of a shipped directory on a real filesystem, against real SQLite and a model of who wrote what."""

import contextlib
import itertools
import os
import random
import shutil
import sqlite3
import subprocess
import sys

import pytest

from manor.lithos.instance import shipped_files
from manor.lithos.instance.database_files import Databases
from manor.lithos.instance.shipped_volumes import _ShippedVolume, _User


@pytest.fixture(autouse=True)
def no_flushes(monkeypatch):
    """They would wait for the writes of all other tests."""
    monkeypatch.setattr(shipped_files, "sync_file_system", lambda path: None)
    monkeypatch.setattr(os, "fsync", lambda fd: None)


def write(top, files):
    """Write each content as a file, which is executable if it starts with `#!`. A string is a symlink's target."""
    for path, content in files.items():
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            (top / path).symlink_to(content)
            continue
        (top / path).write_bytes(content)
        if content.startswith(b"#!"):
            (top / path).chmod(0o755)


def read(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


class Site:
    """A shipped volume, driven as the start of a container drives it."""

    def __init__(self, root):
        self.image = root / "image"
        self.volume = _ShippedVolume(root / "volumes/.shipped/site")
        self.volume.state.mkdir(parents=True)
        self.times = itertools.count(1)

    @property
    def top(self):
        return self.volume.directory

    def build(self, files):
        shutil.rmtree(self.image, ignore_errors=True)
        self.image.mkdir()
        write(self.image, files)
        for path in files:
            os.utime(self.image / path, (0, next(self.times)), follow_symlinks=False)

    def start(self):
        record = self.volume.read()
        self.volume.keep_if_written(record)
        return self.volume.update(record, _User(files="", image=str(self.image), source="/"))

    def deploy(self, files):
        self.build(files)
        return self.start()

    def interrupted_start(self, installed):
        """Fail after so many files. Returns the update if it needed no more."""
        install, calls = shipped_files.Update._install, itertools.count()

        def failing(*arguments):
            if next(calls) == installed:
                raise InterruptedError
            install(*arguments)

        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(InterruptedError):
            patch.setattr(shipped_files.Update, "_install", failing)
            return self.start()

    def set_aside(self):
        return {item for directory in self.volume.state.glob("replaced/*") for item in read(directory).items()}


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_no_new_copy_stands_in_for_a_volume_that_is_taken_away_during_a_start(site, tmp_path):
    site.deploy({"index.html": b"shipped"})
    write(site.top, {"upload": b"written"})
    site.start()
    site.volume.named.rename(tmp_path / "hidden by a conversion")
    with pytest.raises(FileNotFoundError, match="volumes/site"):
        site.start()
    assert list((tmp_path / "volumes").rglob("index.html")) == []


@pytest.fixture
def versions(tmp_path):
    """A SQLite database in WAL mode, before and after a developer has added users."""
    contents = []
    for script in (
        "pragma journal_mode = wal; create table users (name); create table orders (n)",
        "insert into users values (zeroblob(50000))",
    ):
        with contextlib.closing(sqlite3.connect(tmp_path / "local")) as database:
            database.executescript(f"pragma synchronous = off; {script}")
        contents.append((tmp_path / "local").read_bytes())
    return contents


@contextlib.contextmanager
def taking_an_order(file):
    """A service whose row is only in the WAL. It is killed at the end."""
    script = (
        "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]);"
        "db.executescript('insert into orders values (zeroblob(30000))'); print(flush=True); input()"
    )
    with subprocess.Popen([sys.executable, "-c", script, file], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as app:
        assert app.stdout.readline()
        yield
        app.kill()


def assert_has_only_the_order(file):
    queries = ("select count(*) from orders", "select count(*) from users", "pragma integrity_check")
    with contextlib.closing(sqlite3.connect(file)) as database:
        assert [database.execute(query).fetchone()[0] for query in queries] == [1, 0, "ok"]


@pytest.mark.parametrize("name", ["app.db", "sub/store"])
def test_rows_in_the_wal_survive_updates_and_rollbacks(site, versions, name):
    old, new = versions
    site.deploy({name: old})
    with taking_an_order(site.top / name):
        for release in ({name: new}, {}, {name: old, f"{name}-journal": b"\0"}, {f"{name}/file": b""}):
            assert site.deploy(release).databases == [name]
        assert site.deploy({name: old}).databases == []
    assert_has_only_the_order(site.top / name)


def test_a_first_write_while_an_update_is_unfinished(site, versions):
    site.deploy({"app.db": versions[0]})
    site.build({"app.db": versions[1]})
    assert site.interrupted_start(0) is None
    with taking_an_order(site.top / "app.db"):
        assert site.start().databases == ["app.db"]
    assert_has_only_the_order(site.top / "app.db")


def test_a_database_that_is_mounted_without_its_directory(site, versions, tmp_path):
    site.deploy({"app.db": versions[1]})
    assert site.deploy({"app.db": versions[0]}).databases == []
    os.link(site.top / "app.db", tmp_path / "mounted.db")
    with taking_an_order(tmp_path / "mounted.db"):
        assert site.deploy({"app.db": versions[1]}).databases == ["app.db"]
    assert site.top == site.volume.named and (site.top / "app.db").samefile(tmp_path / "mounted.db")


def test_a_late_write_to_a_replaced_file_is_kept(site):
    site.deploy({"logs/audit": b"old"})
    write(site.top, {"upload": b""})
    with open(site.top / "logs/audit", "ab") as file:
        update = site.deploy({"logs/audit": b"new"})
        file.write(b" and late")
    assert read(site.top / update.replaced_dir) == {"logs/audit": b"old and late"}


def test_odd_names_are_updated_and_long_reports_are_cut(site):
    ordinary = ["rotate", "rotate-journal", "-wal", "x" * 255, "MANIFEST.in", "notes.db/index"]
    edited = [os.fsdecode(b"\xff%02d" % number) for number in range(23)]
    site.deploy(dict.fromkeys(ordinary + edited, b"1"))
    write(site.top, dict.fromkeys(edited, b"mine"))
    update = site.deploy(dict.fromkeys(ordinary + edited, b"2"))
    assert read(site.top) == dict.fromkeys(ordinary, b"2") | dict.fromkeys(edited, b"mine")
    assert (update.conflicts[0], len(update.conflicts), update.unlisted) == ("\\xff00", 20, 3)


PLAIN = ["page", "sub/page", "sub/deep/page", "other/page"]
DATABASES = {  # each one always has its first file
    "app.db": ["app.db", "app.db-wal", "app.db-shm"],
    "sub/store": ["sub/store", "sub/store-journal"],
    "level": ["level/MANIFEST-000002", "level/CURRENT", "level/000005.ldb", "level/000006.log"],
    "sub/pg": ["sub/pg/PG_VERSION", "sub/pg/base/1/1259", "sub/pg/global/pg_control"],
}
DATABASE_OF = {path: name for name, paths in DATABASES.items() for path in paths}


class Model:
    """What the volume must hold. Every content is unique, and ends with its author."""

    def __init__(self):
        self.files, self.release = {}, {}
        self.set_aside = set()
        self.offered = set()  # shipped, and not removed by a release since
        self.is_written = False

    def deploy(self, release):
        """Return the databases and files that must be reported."""
        self.is_written |= self.files != self.release
        live = {DATABASE_OF[path] for path in self.files if path in DATABASE_OF and self.is_written}
        databases, conflicts = set(), set()
        for path in release.keys() | self.release.keys():
            present, wanted = self.files.get(path), release.get(path)
            if wanted in (present, self.release.get(path)):
                continue
            if DATABASE_OF.get(path) in live:
                databases.add(DATABASE_OF[path])
            elif (present is not None and present.endswith(b"service")) or (present is None and path in self.offered):
                conflicts.add(path)
            else:
                self.offered.discard(path)
                if self.files.pop(path, None) is not None and self.is_written:
                    self.set_aside.add((path, present))
                if wanted is not None:
                    self.files[path] = wanted
        self.release = release
        self.offered.update(release)
        return databases, conflicts


def edited(rng, files, author):
    """Add, change or delete a file. Only a developer deletes a whole database."""
    path = rng.choice([*PLAIN, *PLAIN, *DATABASE_OF])
    first, *others = DATABASES.get(DATABASE_OF.get(path), [path])
    if path in files and rng.random() < 0.4 and (author == "developer" or path in (*PLAIN, *others)):
        deleted = [first, *others] if path == first else [path]
        return {name: content for name, content in files.items() if name not in deleted}
    content = f"{rng.random()} {author}".encode()
    header = b"SQLite format 3\0" if first == "sub/store" else b""
    return {first: header + content} | files | {path: header + content if path == first else content}


def play(root, seed):
    rng, site, model = random.Random(seed), Site(root), Model()
    releases = [{}]
    for step in range(20):
        release = rng.choice(releases)  # a rollback, unless it is replaced below
        if rng.random() < 0.8:
            release = model.release
            for _ in range(rng.randint(1, 6)):
                release = edited(rng, release, "developer")
        releases.append(release)
        # After an interruption, a new database may be in use already, and so does not get its journal.
        adds_journal = any(path not in model.release for path in release if path.endswith(("wal", "shm", "journal")))
        databases, conflicts = model.deploy(release)
        site.build(release)
        update = None if adds_journal else site.interrupted_start(rng.randrange(20))
        update = update or site.start()
        assert read(site.top) == model.files, (seed, step)
        assert site.set_aside() == model.set_aside, (seed, step)
        assert set(update.conflicts) == conflicts, (seed, step)
        assert databases <= set(update.databases) <= databases | {"sub/pg"}, (seed, step)  # or only its directories
        assert site.volume.named.exists() == model.is_written, (seed, step)
        if rng.random() < 0.4:
            files = edited(rng, model.files, "service")
            for path in model.files.keys() - files.keys():
                (site.top / path).unlink()
            write(site.top, dict(files.items() - model.files.items()))
            model.files = files


@pytest.mark.parametrize("seed", range(20))
def test_random_deployments_rollbacks_and_writes(tmp_path, seed):
    play(tmp_path, seed)


@pytest.mark.parametrize(
    ("owner", "name", "result"),
    [
        (Databases, "_is_main_file", False),
        (Databases, "_is_database_directory", False),
        (shipped_files.Update, "_set_aside", None),
        (shipped_files.Update, "_was_deleted", False),
        (shipped_files.Update, "_holds", True),
        (shipped_files.Update, "_has_new_writes", True),
    ],
)
def test_the_model_finds_a_planted_defect(tmp_path, monkeypatch, owner, name, result):
    monkeypatch.setattr(owner, name, lambda *arguments: result)
    with pytest.raises(AssertionError):
        for seed in range(20):
            play(tmp_path / str(seed), seed)
