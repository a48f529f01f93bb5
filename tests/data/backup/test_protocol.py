"""Each operation has its own request."""

import re
import subprocess
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest

from manor.data.backup import protocol
from manor.data.backup.model import LoginTrial
from manor.data.backup.snapshots import SnapshotRecord
from manor.data.volume_operations import backup_nodes
from manor.host.backup_settings import Repository

KEY = "shop/data"
SNAPSHOT = SnapshotRecord(id="a1", time=1, volume=KEY, node="n1", cluster="c", method="files")
REPOSITORY = Repository(location="/backups", key="k")
TRIAL = LoginTrial(sandbox="shop", instances=["db-a.0"], variables={})
REQUESTS = {
    "init": (protocol.InitRepository(REPOSITORY), {"repository": REPOSITORY}),
    "check": (protocol.CheckRepository(REPOSITORY), {"repository": REPOSITORY}),
    "list": (protocol.ListSnapshots(), {}),
    "list-stored": (protocol.ListStored(), {}),
    "status": (protocol.ReadStatus(), {}),
    "back-up": (protocol.BackUp(KEY, "s1"), {"volume": KEY, "set_id": "s1"}),
    "drill": (protocol.Drill(KEY), {"volume": KEY}),
    "measure": (protocol.Measure(SNAPSHOT, KEY), {"snapshot": SNAPSHOT, "volume": KEY}),
    "remove": (protocol.RemoveSnapshot(SNAPSHOT), {"snapshot": SNAPSHOT}),
    "check-upload": (protocol.CheckUpload(KEY), {"volume": KEY}),
    "check-used": (protocol.CheckUsed(KEY), {"volume": KEY}),
    "catch-up": (protocol.CatchUp("shop"), {"volume": "shop"}),
    "notes": (protocol.ReadNotes(KEY), {"volume": KEY}),
    "try-logins": (protocol.TryLogins(TRIAL), {"trial": TRIAL}),
}


@pytest.mark.parametrize(
    ("operation", "field"),
    [
        (operation, field)
        for operation, (_, fields) in REQUESTS.items()
        for field in fields
        if operation not in ("check", "catch-up", "measure") and field not in ("set_id",)
    ],
)
def test_a_missing_field_is_an_error(operation, field):
    others = {name: value for name, value in REQUESTS[operation][1].items() if name != field}
    with pytest.raises(msgspec.ValidationError, match=field):
        msgspec.json.decode(msgspec.json.encode({"operation": operation, **others}), type=protocol.BackupRequest)


@pytest.mark.parametrize("operation", REQUESTS)
def test_a_request_is_told_by_its_operation(operation):
    request, fields = REQUESTS[operation]
    assert (
        msgspec.json.decode(msgspec.json.encode({"operation": operation, **fields}), type=protocol.BackupRequest)
        == request
    )


@pytest.mark.parametrize("operation", ["remove", "measure"])
def test_a_node_refuses_it_in_one_line(operation):
    request = msgspec.json.encode({"operation": operation})
    done = subprocess.run([sys.executable, "-m", "manor.cli.node_calls", "backup"], input=request, capture_output=True)
    [line] = done.stderr.decode().splitlines()
    assert (done.returncode, done.stdout) == (1, b"") and "`snapshot`" in line


@pytest.mark.parametrize("request_type", [protocol.Measure, protocol.CheckUsed, protocol.ReadNotes])
def test_a_slow_step_of_a_restore_says_what_it_waits_for(monkeypatch, request_type):
    awaited = []
    monkeypatch.setattr(backup_nodes, "announce_if_slow", lambda waiting: nullcontext(awaited.append(str(waiting))))
    monkeypatch.setattr(backup_nodes, "_BACKUP", lambda *_: protocol.Response())
    backup_nodes.call(SimpleNamespace(login="node3"), request_type(volume="shop/data"))
    assert re.fullmatch("the (size of the backup|check that|result of setting).* on node3", awaited[0])
