"""Redis is recognised by its name, so it may be seen before it has entered its data directory."""

import subprocess

import pytest

from manor.host.databases.detection.running import servers_among
from manor.host.databases.engines import SERVERS
from manor.host.databases.survey import read_contents
from manor.lithos.stores.ledger import Existing, Trial
from manor.lithos.stores.trial import loads_data
from manor.lithos.stores.usage import observe_stores
from manor.lithos.validation.results import HostPath

STARTING = "echo; read _; cd data; exec 3>> appendonly.aof; echo; read _"


@pytest.fixture
def sightings(tmp_path):
    """The same server before and after it has entered `data`, where it has a log open by now."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data/appendonly.aof").write_text("*1\r\n$4\r\nPING\r\n")
    (tmp_path / "redis-server").symlink_to("/bin/sh")
    command = [tmp_path / "redis-server", "-c", STARTING]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as server:
        server.stdout.readline()
        (early,) = servers_among([server.pid])
        server.stdin.write(b"\n")
        server.stdout.readline()
        (late,) = servers_among([server.pid])
        yield early, late


def test_a_trial_waits_for_the_next_sighting(tmp_path, sightings):
    (content,) = read_contents(str(tmp_path), "data", [engine for engine in SERVERS if engine.memory])
    existing = Existing(directory=HostPath(base=str(tmp_path), beneath="data"), content=content)
    trial = Trial(expected=(), existing=(existing,), mounts=(), holds=True)
    assert [loads_data(trial, server, None) for server in sightings] == [None, True]


def test_only_the_directory_that_it_has_entered_is_its_store(tmp_path, sightings):
    stores = [store for server in sightings for store in observe_stores([server], {str(tmp_path): "data"})]
    assert [(store.directory, store.log) for store in stores] == [("data", "appendonly.aof")]
