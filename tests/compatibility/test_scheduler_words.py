"""The scheduler's renamed attributes can still be read, assigned and passed under their released names."""

import dataclasses

import pytest

from manor.model.role_state import RoleState
from manor.model.rules.role import RoleRound


def first_round(**fields):
    state = RoleState(version="v1", version_ts=0, slots={}, unproven=True)
    return RoleRound("site", None, None, state, {}, 0, print, {}, {}, **fields)


def test_a_renamed_field_is_the_same_field():
    with pytest.warns(DeprecationWarning, match="use `failed_daemons`"):
        role = first_round(disproved={"web": "exits"})
    assert role.failed_daemons == {"web": "exits"}
    with pytest.warns(DeprecationWarning, match="use `failed_daemons`"):
        assert role.disproved is role.failed_daemons
    with pytest.warns(DeprecationWarning, match="use `failed_daemons`"):
        role.disproved = {"db": "hangs"}
    assert role.failed_daemons == {"db": "hangs"}
    with pytest.warns(DeprecationWarning, match="use `failed_daemons`"):
        assert dataclasses.replace(role, disproved={}).failed_daemons == {}


def test_a_renamed_property_and_method_give_their_results():
    with pytest.warns(DeprecationWarning, match="use `candidate_slot`"):
        assert first_round().slot_on_trial == "a"
    with pytest.warns(DeprecationWarning, match="is deprecated"):
        assert first_round().is_on_probation("web", "a", {"state": "ready", "since": 0, "image": ""}) is False
