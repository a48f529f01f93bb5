"""Before a migration, a deployment makes sure that the repository has every volume as it is."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.config.errors import ManorError
from manor.data.backup import protocol
from manor.data.backup.protocol import Response
from manor.data.volume_operations import backup_first
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.evidence import Contact, Evidence
from manor.model.schedule_parts import Schedule
from tests.data.backup.continuous.test_plan import MEDIA, streamed
from tests.data.backup.test_restore_plan import DATA, HOUR, pin, taken


@pytest.fixture
def node(monkeypatch):
    """It is hour 20. The database's stream reaches `streamed_until`, and `current` has the unchanged volumes."""
    node = SimpleNamespace(streamed_until=20, current=[MEDIA], contact=Contact.ROOT, error="", backed_up=[], lines=[])
    pins = dict.fromkeys((DATA, MEDIA, "blog/data"), pin())
    schedule = Schedule({"state": {"_cluster": {"volumes": msgspec.to_builtins(pins)}}})

    def call(_nodes, _host, request):
        if node.error:
            raise ManorError(node.error)
        if isinstance(request, protocol.BackUp):
            node.backed_up.append(request.volume)
            return Response(records=[taken(20, volume=request.volume, method="live").record()])
        return Response(id="own", continuous_record=streamed("s", 5, node.streamed_until).record())

    monkeypatch.setattr(BackupNodes, "call", call)
    monkeypatch.setattr(BackupNodes, "catch_up", lambda *_: node.current)
    monkeypatch.setattr(backup_first, "cluster_time", lambda: 20 * HOUR / 1000)
    monkeypatch.setattr(
        backup_first, "probe", lambda host, *_: Evidence(node=host, contact=node.contact, obstacle="no root")
    )
    access = SimpleNamespace(
        schedule=lambda: schedule,
        pins=lambda: pins,
        say=node.lines.append,
        warn=node.lines.append,
        remote=None,
        agent=SimpleNamespace(get=lambda *_: SimpleNamespace(hostname="a")),
    )
    node.mark = lambda: backup_first.mark_restore_point(access, "shop")
    return node


@pytest.mark.parametrize(
    ("streamed_until", "current", "backed_up"),
    [(20, [MEDIA], []), (19, [MEDIA], [DATA]), (20, [], [MEDIA]), (19, [], [DATA, MEDIA])],
)
def test_only_a_volume_whose_continuous_backup_is_behind_gets_a_backup(node, streamed_until, current, backed_up):
    node.streamed_until, node.current = streamed_until, current
    node.mark()
    assert node.backed_up == backed_up and "marked a restore point" in node.lines[-1]


def test_a_failure_stops_the_deployment_and_names_the_way_around(node):
    node.error = "the repository does not respond"
    with pytest.raises(ManorError, match=r"nothing was deployed.*does not respond; `manor deploy --no-backup`"):
        node.mark()


def test_a_deployer_without_root_is_told_and_goes_on(node):
    node.contact = Contact.NO_ROOT
    node.mark()
    assert node.lines == ["shop: no restore point is marked before the migration: no root"]
