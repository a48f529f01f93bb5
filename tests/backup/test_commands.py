"""The client's side of drills, `doctor` and `deploy --backup`. SSH is replaced by a call of the node's real side."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.backup import on_node
from manor.cli.data import backup
from manor.cli.doctor.production import _check_volumes
from manor.config.errors import ManorError
from manor.model.backup_status import NodeBackups, report_backups
from manor.model.schedule_parts import Schedule
from manor.model.views.protection import protection_of
from manor.model.views.volumes import Inventory, VolumeInfo
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.backup_first import back_up_roles, check_backups
from manor.volume_operations.backup_nodes import BackupNodes
from manor.volumes.pin import VolumePin
from tests.backup.test_node import KEY, configure, make_node, node  # noqa: F401

pytestmark = [pytest.mark.system, pytest.mark.slow]


def test_a_deployment_backs_up_its_own_volumes_first_and_stops_if_that_fails(node, monkeypatch):  # noqa: F811
    keys = (KEY, "shop/cache", "blog/data")
    schedule = {"roles": {"shop": {"sandbox": "shop", "no_backup": ["cache"]}, "blog": {"sandbox": "blog"}}}
    schedule["state"] = {"_cluster": {"volumes": {key: {"host": "a", "ts": 1, "exists": True} for key in keys}}}
    members = {}
    agent = SimpleNamespace(get=lambda _, into: msgspec.convert(members, into))
    node.schedule_file.write_bytes(msgspec.json.encode({"data": schedule}))
    inventory = Inventory({key: VolumeInfo(key, "a") for key in keys}, {"a"})
    monkeypatch.setattr(VolumeAccess, "schedule", lambda _: Schedule(schedule))
    monkeypatch.setattr(BackupNodes, "inventory", lambda _: inventory)
    monkeypatch.setattr(BackupNodes, "call", lambda _, host, request: on_node.perform(node, request))
    host, lines = SimpleNamespace(login="a"), []
    cluster = SimpleNamespace(file=SimpleNamespace(hosts=[host]), any_agent=lambda: agent)
    transfer = VolumeAccess(cluster, agent, lines.append)
    options = SimpleNamespace(name="shop", project_name=None)
    context = SimpleNamespace(cluster=cluster, agent=None, options=options, note=print, report_error=lines.append)

    def lacking():
        for key, newest in report_backups(NodeBackups(volumes=node.statuses()), keys).newest.items():  # as the leader
            inventory.volumes[key].protection = protection_of(VolumePin(host="a", ts=1, off_site=newest), {"a"})
        return [finding.message for finding in _check_volumes(cluster) if "none of" in finding.message]

    assert lacking() == ["none of blog/data, shop/data"]
    assert backup._drill(context) == 1
    assert "has no backup" in lines.pop()

    back_up_roles(transfer, ["shop"])
    assert lines == ["shop/cache: excluded", f"{KEY}: saved as {node.status(KEY).snapshot[:8]} (method: live)"]
    assert lacking() == ["none of blog/data"]
    assert next(_check_volumes(cluster)).remedy == "run `manor backup now`"

    configure(node, "old", key="wrong")
    with pytest.raises(ManorError, match=f"nothing was deployed, because the backup of {KEY} failed"):
        back_up_roles(transfer, ["shop"])

    node.config_file.unlink()
    members["a"] = {"report": {"id": "", "hostname": "a", "at": 0, "sandboxes": {"shop": {"volumes": ["spool"]}}}}
    assert next(_check_volumes(cluster)).message.startswith("shop/spool@a gets no backup")
    assert "but shop/spool@a gets no backup" in next(check_backups(transfer, ["shop"])).message
    assert "`manor backup enable REPOSITORY`" in list(_check_volumes(cluster))[-1].remedy


def test_a_volume_that_was_deleted_meanwhile_is_an_error_of_its_own():
    with pytest.raises(ManorError, match="deleted meanwhile"):
        BackupNodes(SimpleNamespace(pins=dict)).back_up(KEY)
