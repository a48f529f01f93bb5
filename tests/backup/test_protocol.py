"""Each operation has its own request, which the nodes and clients of earlier releases understand."""

import subprocess
import sys
from typing import get_args

import msgspec
import pytest

from manor.backup import protocol
from manor.backup.config import Repository
from manor.backup.model import BackupSnapshot, LoginTrial
from manor.compatibility.retired.backup_request import Request

KEY = "shop/data"
SNAPSHOT = BackupSnapshot(id="a1", time=1, volume=KEY, node="n1", cluster="c", method="files")
REPOSITORY = Repository(location="/backups", key="k")
TRIAL = LoginTrial(sandbox="shop", instances=["db-a.0"], variables={})
RELEASED = {
    "init": (protocol.InitRepository(REPOSITORY), {"repository": REPOSITORY}),
    "check": (protocol.CheckRepository(REPOSITORY), {"repository": REPOSITORY}),
    "list": (protocol.ListSnapshots(), {}),
    "list-stored": (protocol.ListStored(), {}),
    "status": (protocol.ReadStatus(), {}),
    "back-up": (protocol.BackUp(KEY, "s1"), {"volume": KEY, "set_id": "s1"}),
    "stage": (
        protocol.Stage(KEY, SNAPSHOT, "t1", may_defer=True),
        {"volume": KEY, "snapshot": SNAPSHOT, "transfer": "t1", "may_defer": True},
    ),
    "mark-restored": (protocol.MarkRestored(KEY), {"volume": KEY}),
    "drill": (protocol.Drill(KEY), {"volume": KEY}),
    "measure": (protocol.Measure(SNAPSHOT, KEY), {"snapshot": SNAPSHOT, "volume": KEY}),
    "remove": (protocol.RemoveSnapshot(SNAPSHOT), {"snapshot": SNAPSHOT}),
    "check-upload": (protocol.CheckUpload(KEY), {"volume": KEY}),
    "check-used": (protocol.CheckUsed(KEY), {"volume": KEY}),
    "catch-up": (protocol.CatchUp("shop"), {"volume": "shop"}),
    "notes": (protocol.ReadNotes(KEY), {"volume": KEY}),
    "try-logins": (protocol.TryLogins(TRIAL), {"trial": TRIAL}),
}


@pytest.mark.parametrize("operation", get_args(msgspec.structs.fields(Request)[0].type))
def test_a_request_means_the_same_in_both_directions(operation):
    current, fields = RELEASED[operation]
    released = Request(operation=operation, **fields)
    assert msgspec.json.decode(msgspec.json.encode(current), type=Request) == released
    assert msgspec.json.decode(msgspec.json.encode(released), type=protocol.BackupRequest) == current


@pytest.mark.parametrize(
    ("operation", "field"),
    [
        (operation, field)
        for operation, (_, fields) in RELEASED.items()
        for field in fields
        if operation not in ("check", "catch-up", "measure") and field not in ("set_id", "transfer", "may_defer")
    ],
)
def test_a_missing_field_is_an_error_also_if_an_older_client_sends_its_default(operation, field):
    others = {name: value for name, value in RELEASED[operation][1].items() if name != field}
    for request in ({"operation": operation, **others}, Request(operation=operation, **others)):
        with pytest.raises(msgspec.ValidationError, match=field):
            msgspec.json.decode(msgspec.json.encode(request), type=protocol.BackupRequest)


@pytest.mark.parametrize("program", [["manor.cli.node_calls", "backup"], ["manor.backup.on_node"]], ids=" ".join)
@pytest.mark.parametrize("operation", ["stage", "measure"])
def test_a_node_refuses_it_in_one_line(program, operation):
    request = msgspec.json.encode({"operation": operation, "transfer": "t1"} | {"volume": KEY * (operation == "stage")})
    done = subprocess.run([sys.executable, "-m", *program], input=request, capture_output=True)
    [line] = done.stderr.decode().splitlines()
    assert (done.returncode, done.stdout) == (1, b"") and "`snapshot`" in line


def test_a_released_program_still_sends_its_request(tmp_path):
    program = f"""
from pathlib import Path
from manor.backup import on_node
from manor.backup.node import Node
from manor.backup.protocol import Request, Response
node = Node(name="n1", config_file=Path({str(tmp_path)!r}, "none"))
assert on_node.perform(node, Request(operation="list")) == Response()
"""
    subprocess.run([sys.executable, "-c", program], check=True)
