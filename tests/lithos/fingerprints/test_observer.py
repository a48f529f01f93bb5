"""What a node sees of SQLite databases and plain files, before and after an update."""

import contextlib
import ipaddress
import os
import shutil
import socket
import sqlite3
import subprocess
import time
from pathlib import Path

import msgspec
import pytest

from manor.lithos.fingerprints import outside, volume_scan
from manor.lithos.fingerprints.observer import Container, Project, ProjectObserver
from manor.lithos.instance.shipped_volumes import _ShippedVolume, _User
from manor.model.data_observation import DataRequest
from manor.model.updates.data_variables import find_data_variable
from tests.waiting import wait_until

REQUEST = DataRequest(id="1", baseline="1", entries={"web-b": ("data",)})


class Update:
    """Plays the master's part. With `reloads`, each step uses a new observer."""

    def __init__(self, directory):
        self.volume = directory / "data"
        self.volume.mkdir()
        self.request = REQUEST
        self._file = directory / "listing"
        self._started_ns = []
        self._ready = set()
        self.exited = set()
        self.containers = []
        self.reloads = True
        self.observers = []

    def observe(self):
        observation = self._follow().observe(self.request, self._project())
        self.request = msgspec.structs.replace(self.request, id=f"{self.request.id}+")
        return observation

    def start_successor(self):
        newest_ns = max(path.lstat().st_ctime_ns for path in (self.volume, *self.volume.rglob("*")))
        wait_until(lambda: time.time_ns() > newest_ns + 50_000_000, "the clock of file times")
        self._started_ns.append(("web-b", time.time_ns()))
        self._follow()

    def become_ready(self):
        self._ready.add("web-b")
        self._follow()

    def _project(self):
        volumes = {"data": lambda: self.volume}
        return Project(
            volumes=volumes,
            containers=self.containers,
            started_ns=self._started_ns,
            ready=self._ready,
            exited=self.exited,
        )

    def _follow(self):
        if self.reloads or not self.observers:
            self.observers.append(ProjectObserver(self._file))
        observer = self.observers[-1]
        observer.follow(self.request, self._project())
        return observer


@pytest.fixture
def update(tmp_path):
    update = Update(tmp_path)
    (update.volume / "photos").mkdir()
    (update.volume / "photos/cat.jpg").write_text("cat")
    (update.volume / "app.log").write_text("started\n")
    yield update
    for observer in update.observers:
        observer.forget()


SCHEMA = """
create table orders (id integer primary key autoincrement);
create table django_migrations (name text);
create table sql_patches (name text);
create table alembic_version (version_num text);
create table knex_migrations_lock (is_locked int);
create table migration_runs (id int);
insert into alembic_version values ('a');
"""
MIGRATIONS = {
    "create table if not exists orders (id int); insert into knex_migrations_lock values (0); analyze": False,
    "insert into orders values (null); insert into migration_runs values (1)": False,
    "alter table orders add total int": True,
    "insert into django_migrations values ('0002_fill_totals')": True,
    "insert into sql_patches values ('002_cents.sql')": True,
    "update alembic_version set version_num = 'b'": True,
    "pragma user_version = 2": True,
}


@pytest.mark.parametrize(("mode", "stays_open"), [("delete", True), ("wal", True), ("wal", False)])
def test_only_a_migration_changes_the_fingerprint_of_sqlite(update, mode, stays_open):
    path = update.volume / "shop #1?"
    update.containers = [Container("web", update.volume, [os.getpid()])]
    with contextlib.ExitStack() as opened:

        def run(script):
            database = opened.enter_context(contextlib.closing(sqlite3.connect(path)))
            database.executescript(script)
            if not stays_open:
                database.close()
            names = sorted(os.listdir(update.volume))
            observation = update.observe()
            assert (observation.file_doubt, observation.rewritten) == ("", "")
            assert sorted(os.listdir(update.volume)) == names
            return observation.schemas["data/shop #1?"]

        before = run(f"pragma journal_mode = {mode}; {SCHEMA}")
        for script, is_migration in MIGRATIONS.items():
            after = run(script)
            assert (after != before) == is_migration, script
            before = after


def run_sql(path, script):
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.executescript(script)


HOME_MADE = "create table state (level int); insert into state values (1);"


@pytest.mark.parametrize(
    ("script", "has_ledger"),
    [("", False), ("create table django_migrations (name text)", False), ("pragma user_version = 1", True)],
)
def test_each_sqlite_database_that_a_job_mounts_needs_a_ledger_with_an_entry(update, script, has_ledger):
    update.request = msgspec.structs.replace(REQUEST, job_volumes=("data",))
    run_sql(update.volume / "first", SCHEMA)
    run_sql(update.volume / "second", HOME_MADE + script)
    observation = update.observe()
    assert observation.has_ledger
    assert observation.missing_ledger.partition(" has no ")[0] == ("" if has_ledger else "data/second")


@pytest.mark.parametrize("mode", ["delete", "wal"])
@pytest.mark.parametrize(
    ("ledger", "entrypoint", "is_migration"),
    [
        ("", "update state set level = 2", True),
        ("", "create table if not exists state (level int); select * from state", False),
        ("pragma user_version = 1", "update state set level = 2", False),
    ],
)
def test_sqlite_without_a_ledger_must_not_be_written_during_the_start(update, mode, ledger, entrypoint, is_migration):
    path = update.volume / "db"
    run_sql(path, f"pragma journal_mode = {mode}; {HOME_MADE} {ledger}")
    assert not update.observe().missing_ledger
    run_sql(path, "insert into state values (7)")
    update.start_successor()
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.executescript(entrypoint)
        update.become_ready()
        database.executescript("insert into state values (8)")
    assert update.observe().rewritten.startswith("'db' in the volume `data`") == is_migration


def test_a_corrupt_sqlite_database_is_unobserved(update):
    (update.volume / "db").write_bytes(b"SQLite format 3\0".ljust(4096, b"x"))
    observation = update.observe()
    assert (observation.schemas, observation.unobserved) == ({}, "the SQLite database data/db cannot be read")


CHANGES = {
    "written": lambda path: path.write_text("a new format"),
    "deleted": lambda path: path.unlink(),
    "moved": lambda path: path.parent.rename(path.parent.with_name("pictures")),
    "backdated": lambda path: (path.write_text("dog"), os.utime(path, (1, 1))),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("moment", ["before the start", "while starting", "once ready"])
def test_an_existing_file_counts_only_if_the_successor_changed_it_before_it_was_ready(update, change, moment):
    update.observe()
    steps = [update.start_successor, update.become_ready]
    position = ["before the start", "while starting", "once ready"].index(moment)
    steps.insert(position, lambda: CHANGES[change](update.volume / "photos/cat.jpg"))
    for step in steps:
        step()
        update.observe()
    assert ("'photos/cat.jpg' in the volume `data`" in update.observe().rewritten) == (moment == "while starting")


def test_a_file_that_a_migration_can_have_changed_counts(update):
    update.request = msgspec.structs.replace(REQUEST, job_volumes=("data",))
    update.observe()
    (update.volume / "photos/cat.jpg").write_text("a new format")
    update.start_successor()
    assert "cat.jpg" in update.observe().rewritten


@pytest.mark.parametrize(
    ("written", "rewritten"), [(None, ""), ("app.ini", "'app.ini'"), ("photos/cat.jpg", "'photos/cat.jpg'")]
)
def test_what_the_deployment_itself_ships_is_no_change_of_the_data(update, tmp_path, written, rewritten):
    volume = _ShippedVolume(tmp_path / ".shipped/data")
    volume.state.mkdir(parents=True)

    def ship(release, files):
        (source := tmp_path / release / "files").mkdir(parents=True)
        for name, text in files.items():
            (source / name).write_text(text)
        volume.update(volume.read(), _User(files=str(tmp_path), image=str(source.parent), source="/files"))

    ship("v1", {"app.ini": "one", "dropped.ini": ""})
    update.observe()
    update.start_successor()
    ship("v2", {"app.ini": "two"})
    assert (update.volume / "app.ini").read_text() == "two" and not (update.volume / "dropped.ini").exists()
    if written:
        (update.volume / written).write_text("the new service's")
    assert update.observe().rewritten.partition(" ")[0] == rewritten


@pytest.fixture
def migrating(update):
    """An update with a job. This process is the old release, and any other is the job."""
    update.request = msgspec.structs.replace(REQUEST, job_volumes=("data",))
    update.reloads = False
    update.containers = [Container("web", Path("old"), [os.getpid()])]
    (update.volume / "photos/dog.jpg").write_text("dog")
    update.observe()
    return update


UPLOADS = {
    "in place": CHANGES["written"],
    "deleted": CHANGES["deleted"],
    "renamed over": lambda path: (path.with_name("tmp").write_text("tiger"), path.with_name("tmp").replace(path)),
}


@pytest.mark.parametrize("upload", UPLOADS)
@pytest.mark.parametrize(
    ("job", "rewritten"),
    [
        ("cat cat.jpg > new.jpg", ""),
        ("echo converted > cat.jpg", "'photos/cat.jpg'"),
        ("sed -i s/cat/converted/ cat.jpg", "'photos/cat.jpg'"),
        ("rm dog.jpg", "'photos/dog.jpg'"),
    ],
)
def test_what_only_the_old_release_has_changed_during_a_migration_does_not_count(migrating, upload, job, rewritten):
    subprocess.run(["sh", "-c", job], cwd=migrating.volume / "photos", check=True)
    UPLOADS[upload](migrating.volume / "photos/cat.jpg")
    migrating.containers = []
    migrating.start_successor()
    assert migrating.observe().rewritten.partition(" ")[0] == rewritten


@pytest.mark.parametrize("gap", ["reload", "overflow", "new directory", "new container"])
def test_a_change_counts_unless_all_of_its_writers_are_known_to_be_old(migrating, gap):
    photos = migrating.volume / "photos"
    if gap == "new container":
        migrating.containers = [Container("web", Path("new"), [os.getpid()])]
        migrating.start_successor()
    (photos / "cat.jpg").write_text("tiger")
    migrating.reloads = gap == "reload"
    if gap == "overflow":
        for number in range(int(Path("/proc/sys/fs/fanotify/max_queued_events").read_text())):
            os.link(migrating.volume / "app.log", photos / str(number))
            os.unlink(photos / str(number))
    if gap == "new directory":
        shutil.rmtree(photos)
        photos.mkdir()
    assert migrating.observe().rewritten.startswith("'photos/")


def test_uploads_to_the_old_release_are_no_work_of_the_new_one(migrating):
    migrating.start_successor()
    photos = migrating.volume / "photos"
    for path in migrating.volume.rglob("*.*"):
        path.write_text("uploaded")
    assert not migrating.observe().work
    subprocess.run(["sh", "-c", "echo converted > new.jpg"], cwd=photos, check=True)
    assert migrating.observe().work == "files in the volume `data` are being written"
    migrating.exited = {"web-b"}
    assert not migrating.observe().work


@pytest.mark.parametrize(
    ("name", "counts"), [("site.css", False), ("site.js.br", False), ("staticfiles.json", False), ("shop.json", True)]
)
def test_assets_that_an_entrypoint_collects_are_no_migration(update, name, counts):
    (update.volume / name).write_text("old")
    update.observe()
    update.start_successor()
    (update.volume / name).write_text("newer")
    assert bool(update.observe().rewritten) == counts


def test_new_files_logs_and_modes_are_work_but_no_migration(update):
    assert not update.observe().work
    update.start_successor()
    (update.volume / "photos/dog.jpg").write_text("dog")
    (update.volume / "app.log").write_text("started again\n")
    (update.volume / "photos/cat.jpg").chmod(0o600)
    observation = update.observe()
    assert (observation.rewritten, observation.file_doubt) == ("", "")
    assert observation.work == "files in the volume `data` are being written"
    update.become_ready()
    assert not update.observe().work


@pytest.mark.parametrize(
    ("name", "content", "doubt"),
    [
        ("index/MANIFEST-000001", b"x", "holds data of LevelDB or RocksDB"),
        ("store", (bytes(16) + b"\xed\xda\x0c\xed").ljust(4096, b"\0"), "cannot read, 'store'"),
        ("encrypted.sqlite3", b"x", "cannot read, 'encrypted.sqlite3'"),
        ("pg/PG_VERSION", b"15", "holds data of PostgreSQL"),
    ],
    ids=["leveldb", "bbolt", "encrypted", "postgres"],
)
def test_another_store_is_a_doubt(update, name, content, doubt):
    (update.volume / name).parent.mkdir(exist_ok=True)
    (update.volume / name).write_bytes(content)
    observation = update.observe()
    assert observation.file_doubt.endswith(doubt)
    assert ("no server runs" in observation.unobserved) == ("PG" in name)


@pytest.mark.parametrize(("mode", "is_store"), [("r+b", True), ("ab", False), ("rb", False)])
def test_a_file_that_is_open_for_update_is_a_store(update, mode, is_store):
    update.containers = [Container("web", update.volume, [os.getpid()])]
    with (update.volume / "photos/cat.jpg").open(mode):
        assert update.observe().file_doubt.endswith("cannot read, 'photos/cat.jpg'") == is_store


def test_a_lost_list_a_missing_volume_and_too_many_files_are_doubts(update, monkeypatch):
    update.observe()
    (update.volume.parent / "listing").unlink()
    assert "were not listed before the update" in update.observe().file_doubt
    monkeypatch.setattr(volume_scan, "_FILES_MAX", -1)
    assert "too many files" in update.observe().unobserved
    update.volume = update.volume / "missing"
    assert update.observe().unobserved == "the volume `data` cannot be read"


@pytest.mark.parametrize(
    ("name", "value", "is_outside"),
    [
        ("DATABASE_URL", "postgres://shop:p@ss@db:5432/shop", False),
        ("DATABASE_URL", "postgresql+psycopg://shop@pg.example/shop", True),
        ("DATABASE_URL", "postgres:///shop", False),
        ("DATABASE_URL", "sqlite:////data/db", False),
        ("SOURCE", "jdbc:mysql://mysql.example:3306/shop", True),
        ("MONGO", "mongodb://db/shop", True),
        ("WORDPRESS_DB_HOST", "db:3306", False),
        ("PGHOST", "pg.example", True),
        ("database__connection__host", "mysql.example", True),
        ("DEFAULT", "Host=pg.example;Database=shop", True),
        ("SMTP_HOST", "mail.example", False),
    ],
)
def test_variables_that_name_a_database_elsewhere(name, value, is_outside):
    assert outside.names_outside_database({name: value}, {"db"}) == is_outside


def test_a_connection_to_a_database_port_counts_unless_it_leads_to_the_project(monkeypatch):
    monkeypatch.setattr(outside, "_environments", lambda _: [])
    monkeypatch.setattr(ipaddress.IPv4Address, "is_loopback", False)
    with socket.create_server(("127.0.0.85", 0)) as server, socket.create_connection(server.getsockname()):
        monkeypatch.setattr(outside, "_PORTS", {server.getsockname()[1]})
        assert outside.uses_outside_database([os.getpid()], set())
        assert not outside.uses_outside_database([os.getpid()], {"127.0.0.85", "127.0.0.1"})
        assert outside.describe_data_use([os.getpid()]).startswith(f"connects to port {server.getsockname()[1]}")


def test_a_client_that_comes_from_a_database_port_does_not_count(monkeypatch):
    monkeypatch.setattr(outside, "_environments", lambda _: [])
    monkeypatch.setattr(ipaddress.IPv4Address, "is_loopback", False)
    with socket.create_server(("127.0.0.85", 0)) as server, socket.create_connection(server.getsockname()) as client:
        monkeypatch.setattr(outside, "_UNREADABLE_PORTS", {client.getsockname()[1]})
        monkeypatch.setattr(outside, "_PORTS", set())
        monkeypatch.setattr(outside, "_QUEUE_PORTS", set())
        with server.accept()[0]:
            assert outside.describe_data_use([os.getpid()]) is None
            assert not outside.uses_outside_database([os.getpid()], set())


@pytest.mark.parametrize(
    ("name", "value", "is_sign"),
    [
        ("DATABASE_URL", "", True),
        ("JOBS", "redis://cache:6379/0", True),
        ("CELERY_BROKER_URL", "", True),
        ("ConnectionStrings__Default", "", True),
        ("spring.datasource.url", "", True),
        ("NEXT_PUBLIC_SUPABASE_URL", "https://x.example", True),
        ("SENTRY_DSN", "https://key@errors.example/1", False),
        ("ADBLOCK", "1", False),
        ("PATH", "/usr/lib/postgresql/15/bin", False),
    ],
)
def test_variables_that_are_a_sign_of_data(name, value, is_sign):
    with subprocess.Popen(["/bin/cat"], env={name: value}, stdin=subprocess.PIPE) as process:
        container = Container("web", Path("web"), [process.pid])
        wait_until(lambda: name in Path(f"/proc/{process.pid}/environ").read_text(), "its variables")
        assert (find_data_variable({name: value}) == name) == is_sign
        if is_sign:
            observation = ProjectObserver(Path(os.devnull)).observe(
                DataRequest(id="1"), Project(volumes={}, containers=[container])
            )
            assert observation.data_sign.startswith(f"web has the variable {name!r}")
