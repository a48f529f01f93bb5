"""`manor doctor` counts a backup that a volume's previous node has taken."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manor.backup.protocol import Response
from manor.cli.doctor import backups, production
from manor.model.backup_status import NodeBackups, RepositoryInUse
from manor.model.schedule_parts import Schedule
from manor.volumes.transitions import Event, advance, begin_generation, create

KEY = "p/data"


@pytest.mark.parametrize(
    ("was_saved", "is_enabled", "warning"),
    [
        (True, True, "no restore of p/data has been tested"),
        (False, True, "none of p/data"),
        (True, False, "none of p/data"),
    ],
)
def test_after_a_move_and_a_load(monkeypatch, was_saved, is_enabled, warning):
    pin = advance(create(KEY, "a", 1000, 0), Event.STORED)
    pin = replace(pin, off_site=SimpleNamespace(ts=2000) if was_saved else None)
    pin = begin_generation(pin, Event.MOVED, "b", 3000)
    pin = begin_generation(pin, Event.FILLED, "b", 4000)
    volume = production.VolumeInfo(KEY, pin.host, off_site=pin.off_site)
    inventory = SimpleNamespace(volumes={KEY: volume}, live_nodes={"b"})
    monkeypatch.setattr(backups.VolumeAccess, "schedule", lambda _: Schedule())
    monkeypatch.setattr(backups.BackupNodes, "inventory", lambda _: inventory)
    monkeypatch.setattr(backups.BackupNodes, "call", lambda *_: Response(id="c" if is_enabled else ""))
    hosts = [SimpleNamespace(login="b")]
    cluster = SimpleNamespace(file=SimpleNamespace(hosts=hosts), any_agent=lambda: None)
    findings = [*backups.check_backups(cluster, hosts), *production._check_volumes(cluster)]
    assert [finding.text.partition(";")[0] for finding in findings] == [warning]


@pytest.mark.parametrize(
    ("is_local", "is_enabled", "warns"), [(True, True, True), (False, True, False), (True, False, False)]
)
def test_a_repository_on_the_nodes_own_disk_is_warned_of_once(monkeypatch, is_local, is_enabled, warns):
    volumes = {key: production.VolumeInfo(key, "b") for key in (KEY, "p/media")}
    status = NodeBackups(repository=RepositoryInUse(location="/backups", is_local=is_local))
    monkeypatch.setattr(backups.VolumeAccess, "schedule", lambda _: Schedule())
    monkeypatch.setattr(backups.BackupNodes, "inventory", lambda _: SimpleNamespace(volumes=volumes, live_nodes={"b"}))
    monkeypatch.setattr(backups.BackupNodes, "call", lambda *_: Response(id="c" * is_enabled, status=status))
    findings = production._check_volumes(SimpleNamespace(any_agent=lambda: None))
    expected = ["the repository is on b's own disk, and would be lost with it"] * warns
    assert [finding.text.partition(";")[0] for finding in findings] == expected
