"""Each kind of update keeps the JSON that 1.1.0 stores. The code of that release has written the samples."""

import json
from pathlib import Path

import msgspec
import pytest

from manor.model.role_state import ForwardUpdate, MigrationUpdate, RevertingUpdate, read_role_state, store_role_state

SAMPLES = json.loads(Path(__file__).with_name("updates_of_1_1_0.json").read_text())
KINDS = {"migrating": MigrationUpdate, "reverting": RevertingUpdate}
STATE = {"version": "v1", "version_ts": 0, "slots": {}}
UPDATE = {"id": "1-v2", "source": "a", "target": "b", "started_ts": 1}


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample["phase"])
def test_an_update_is_read_as_its_kind_and_stored_unchanged(sample):
    document = STATE | {"update": sample["update"]}
    state = read_role_state(document)
    assert (type(state.update), state.phase) == (KINDS.get(sample["phase"], ForwardUpdate), sample["phase"])
    assert (state.update.fault and state.update.fault.subject) == sample["update"].get("unready")
    assert store_role_state(state) == document


def test_a_revert_drops_what_the_steps_have_left_behind():
    state = read_role_state(STATE | {"update": UPDATE | {"backward": True, "hold_ts": 2, "image_ts": 2}})
    assert not state.update.is_holding
    assert store_role_state(state)["update"] == UPDATE | {"backward": True}


@pytest.mark.parametrize("update", [[], {"backward": True}, UPDATE | {"unready": 1}])
def test_a_malformed_update_is_refused(update):
    with pytest.raises(msgspec.ValidationError, match="update"):
        read_role_state(STATE | {"update": update})
