"""A volume's listing tells when its off-site backup is due, and says "never" only if its node does."""

import msgspec
import pytest

from manor.model.backup_status import NodeBackups, report_backups
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import take_inventory

KEY = "shop/data"
LOCK = {"lock": {"id": "1", "reason": "a move", "until_ts": 0}}


def reported(due):
    return msgspec.to_builtins(report_backups(NodeBackups(due=due), [KEY]))


@pytest.mark.parametrize(
    ("backups", "state", "pin", "expected"),
    [
        (reported({KEY: 5000}), "alive", {}, 5000),
        (reported({}), "alive", {}, "never"),
        (reported({}), "alive", LOCK, "unknown"),
        (reported({KEY: 5000}), "dead", {}, "unknown"),
        ({"expected_since": 0}, "alive", {}, "unknown"),  # an older node
    ],
)
def test_the_next_off_site_backup(backups, state, pin, expected):
    report = {"id": "a", "hostname": "a", "at": 0, "backups": backups}
    nodes = {"a": msgspec.convert({"state": state, "report": report}, NodeInfo)}
    schedule = {"state": {"_cluster": {"volumes": {KEY: {"host": "a", "ts": 1, "exists": True, **pin}}}}}
    assert take_inventory(Schedule(schedule), nodes).volumes[KEY].next_off_site == expected
