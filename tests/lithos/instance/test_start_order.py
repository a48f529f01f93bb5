"""Which earlier container a starting one waits for, and for how long."""

import os

import pytest

from manor.host.lithos_files.state import Record
from manor.lithos.instance.database_claims import Claim, Writer
from manor.lithos.instance.start_order import Sharer, find_predecessor

NOW = 10_000
PROGRAM = {"PostgreSQL": ("/bin/postgres",)}
STORED = Claim(server="PostgreSQL", directory="/v/pg", volume="v", is_certain=False)
HELD = Claim(server="PostgreSQL", directory="/v/other", volume="v", is_certain=True)


def container(name, age=0, *, image="v1", command="serve", programs=None, claims=(), is_ready=True, is_busy=False):
    record = Record(
        name=f"shop/{name}",
        owner="cmd" if name.startswith("cmd.") else "master",
        config=image,
        id=name,
        boot_id="",
        state="running",
        init_start_time=None if age is None else (NOW - age) * os.sysconf("SC_CLK_TCK"),
        ready_at=1.0 if is_ready else None,
    )
    return Sharer(record, Writer(command=command, programs=programs or {}), claims, is_busy)


def awaited(starting, *others, served=()):
    predecessor = find_predecessor(starting, others, served, NOW)
    return predecessor and predecessor.id


@pytest.mark.parametrize(
    ("signs", "state", "patience_s"),
    [
        ({}, {}, 3),
        ({}, {"is_ready": False}, 30),
        ({}, {"is_busy": True}, 30),
        ({"programs": PROGRAM}, {}, 15),
        ({"claims": [STORED]}, {}, 15),
        ({"programs": PROGRAM, "claims": [STORED]}, {}, 60),
        ({"programs": PROGRAM, "claims": [STORED]}, {"is_busy": True}, 600),
    ],
)
def test_a_replica_waits_longer_the_more_it_looks_like_a_database(signs, state, patience_s):
    starting = container("web-a.1", **signs)
    assert awaited(starting, container("web-a.0", patience_s - 1, **state)) == "web-a.0"
    assert awaited(starting, container("web-a.0", patience_s, **state)) is None


def test_time_counts_only_once_the_container_runs():
    assert awaited(container("web-a.1"), container("web-a.0", None)) == "web-a.0"


def test_only_the_first_replica_of_a_release_is_waited_for():
    old, first, second = (
        container("web-a.0", 900),
        container("web-b.0", 5, image="v2"),
        container("web-b.1", image="v2"),
    )
    starting = container("web-b.2", image="v2", programs=PROGRAM)
    assert awaited(starting, old) is None
    assert awaited(starting, old, second) == "web-b.1"
    assert awaited(starting, old, first, second) is None


def test_other_services_are_waited_for_only_if_they_could_be_the_same_server():
    starting = container("db-a.0", programs=PROGRAM)
    assert awaited(starting, container("web-a.0", command="other")) is None
    assert awaited(starting, container("copy-a.0")) == "copy-a.0"
    assert awaited(starting, container("cmd.db.7", is_ready=False)) == "cmd.db.7"
    assert awaited(starting, container("cmd.db.7", 15, is_ready=False)) is None
    assert awaited(starting, container("dump-a.0", command="other", programs=PROGRAM)) == "dump-a.0"
    assert awaited(starting, container("dump-a.0", 3, command="other", programs=PROGRAM)) is None


def test_a_known_server_needs_no_time_and_its_sidecars_little():
    assert awaited(container("db-a.0"), container("other-a.0", claims=[HELD])) is None
    sidecar = container("dump-a.1", programs=PROGRAM, claims=[STORED])
    assert awaited(sidecar, container("dump-a.0", 3), served={"PostgreSQL"}) is None
