"""Released programs pass a schedule as plain JSON, and treat the one that they get as such."""

import json
from pathlib import Path

import pytest

from manor.backup.model import Target
from manor.client import snapshot
from manor.deployment.plan import review
from manor.model import schedule, schedule_parts
from manor.model.views import services, volumes
from manor.model.views.compose import is_compose_project
from manor.volumes import pin

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

ENTRY = {"daemon": "db", "instances": 2}
SLOT = {"version": "v1", "daemons": {"db": {"image": "db.1", "config": "/db.yaml", "volumes": ["data"]}}}
ROLE = {"sandbox": "own", "version": "v1", "no_backup": ["cache"], "backup_restores": {"data": {"command": ["load"]}}}
DATA = {
    "roles": {"shop": ROLE},
    "nodes": {"a": {"roles": {"shop": {"daemons": {"db-a": ENTRY}}}}},
    "state": {
        "shop": {"version": "v1", "version_ts": 5, "slots": {"a": SLOT}},
        "_cluster": {"volumes": {"own/data": {"host": "a", "ts": 1}}},
    },
}


def test_the_released_readers():
    assert snapshot.schedule_of({"data": DATA}) == DATA
    assert list(schedule.entries(DATA)) == [("shop", "a", "db-a", ENTRY)]
    assert schedule.summary({}, DATA) == ["shop: version None -> v1", "shop: db of v1 on a: 0 -> 2"]
    assert schedule_parts.sandbox_of(DATA, "shop") == "own"
    assert services.role_state(DATA, "shop").version_ts == 5
    assert (pin.read_pins(DATA)["own/data"].host, pin.read_pins(None)) == ("a", {})
    assert pin.excluded_volumes(DATA) == {"own/cache"}


def test_json_is_accepted_as_a_schedule():
    assert volumes.users_of(DATA, "own/data") == ["shop/db"]
    assert snapshot.ClusterView(DATA, {}).project("shop").wanted == 2
    assert list(review.describe_manual_counts(DATA, "shop", {"db"})) == []
    target = Target("own", "data", Path(), DATA, Path())
    assert (list(target.daemons()), target.declared("backup_restores")) == (["db"], {"command": ["load"]})


def test_a_fetched_schedule_is_json():
    fetched = snapshot.ClusterSnapshot.of({"/v1/schedule": {"data": DATA}}).schedule
    assert fetched["roles"]["shop"] == ROLE
    assert json.loads(json.dumps(fetched)) == DATA
    services.role_state(fetched, "shop").slots.clear()
    assert services.role_state(fetched, "shop").slots


def test_a_state_needs_only_the_keys_that_were_read():
    slot = {"daemons": {"web": {"image": "shop-web.0123abcd", "config": "/config/service.yaml"}}}
    schedule = {"roles": {"shop": {"version": "v1"}}, "state": {"shop": {"slots": {"a": slot}}}}
    with pytest.warns(DeprecationWarning, match="this dict as `schedule`"):
        assert is_compose_project(schedule, "shop")
