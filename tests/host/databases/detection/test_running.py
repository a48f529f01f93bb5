"""A process is a server by what it does with a directory, whatever it is called."""

import contextlib
import subprocess
import sys

import pytest

from manor.host.databases.detection.running import servers_among

PROLOGUE = """
import ctypes, fcntl, os, pathlib, sys
libc = ctypes.CDLL(None)
def hold(path, mode="r+", beside=""):
    for name in (path, *beside.split()):
        pathlib.Path(name).parent.mkdir(parents=True, exist_ok=True)
        pathlib.Path(name).touch()
    global held
    held = open(path, mode)
    return held
def lock(file):
    fcntl.flock(file, fcntl.LOCK_EX)
def attach_shared_memory():
    segment = libc.shmget(0, 56, 0o600)
    libc.shmat(segment, None, 0)
    libc.shmctl(segment, 0, None)  # it is removed with this process
"""


@contextlib.contextmanager
def running(code, directory, *arguments):
    words = [sys.executable, "-ISc", f"{PROLOGUE}\n{code}\nprint(flush=True); sys.stdin.read()", *arguments]
    with subprocess.Popen(words, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"\n"
        yield list(servers_among([process.pid]))


@pytest.mark.parametrize(
    ("code", "engine", "directory"),
    [
        ("hold('pg/global/pg_control').close(); os.chdir('pg'); attach_shared_memory()", "PostgreSQL", "pg"),
        ("hold('ibdata1')", "MariaDB or MySQL", "."),
        ("hold('a/b/c/d/WiredTiger.lock')", "MongoDB", "a/b/c/d"),
        ("libc.prctl(15, b'bio_close_file')", "Redis or Valkey", "."),
        ("hold('mnesia/rabbit@a/quorum/rabbit@a/names.dets')", "RabbitMQ", "mnesia"),
        ("lock(hold('nodes/0/node.lock', 'w', 'nodes/0/_state'))", "Elasticsearch or OpenSearch", "nodes/0"),
        ("lock(hold('status', 'w', 'metadata uuid'))", "ClickHouse", "."),
        ("hold('member/snap/db', beside='member/wal')", "etcd", "member"),
    ],
)
def test_a_server_is_recognised_with_its_directory(tmp_path, code, engine, directory):
    with running(code, tmp_path) as (server,):
        assert (server.engine.name, server.directory_below(tmp_path)) == (engine, directory)
        (tmp_path / "other" / directory).mkdir(parents=True)
        assert server.directory_below(tmp_path / "other") is None


def test_a_scratch_store_is_no_second_server(tmp_path):
    with running("first = hold('WiredTiger.lock'); hold('_tmp/spilldb/WiredTiger.lock')", tmp_path) as servers:
        assert {server.directory_below(tmp_path) for server in servers} == {"."}


@pytest.mark.parametrize(
    ("code", "arguments"),
    [
        ("hold('global/pg_control', 'r'); libc.prctl(15, b'postgres')", []),
        ("attach_shared_memory()", []),
        ("hold('ibdata1', 'r')", []),
        ("hold('ibdata1', 'w')", []),
        ("lock(hold('status', beside='metadata'))", []),
        ("lock(hold('app.sqlite3'))", []),
        ("libc.prctl(15, b'bio_close_file')", ["--sentinel"]),
    ],
    ids=["shell", "other-memory", "backup", "copy", "other-lock", "sqlite", "sentinel"],
)
def test_other_users_of_a_directory_are_not(tmp_path, code, arguments):
    with running(code, tmp_path, *arguments) as servers:
        assert servers == []
