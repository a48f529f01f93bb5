"""The transition table, generations, and the merge of two leaders' pins."""

import itertools

import msgspec
import pytest
from msgspec.structs import replace

from manor.model.volumes.merge import merge_pins, record_epoch
from manor.model.volumes.pin import State, VolumeLock, VolumePin
from manor.model.volumes.transitions import Event, advance, begin_generation, create

KEY = "shop/data"
PRESENT = replace(advance(create(KEY, "z", 1000), Event.REPORTED), epoch=1)


def merged(*pins, deleted=0):
    results = [merge_pins([{KEY: pin} for pin in order], {KEY: deleted}) for order in itertools.permutations(pins)]
    assert all(result == results[0] for result in results)
    return results[0].get(KEY)


def moved_by(epoch, pin, host, now):
    pins = {KEY: begin_generation(pin, Event.MOVED, host, now)}
    record_epoch(pins, {KEY: pin}, epoch)
    return pins[KEY]


def test_no_sequence_of_events_lets_a_start_create_a_volume_again():
    reached = set()
    for events in itertools.product(Event, repeat=4):
        pins = list(
            itertools.accumulate(events, lambda pin, event: advance(pin, event, "move"), initial=create(KEY, "a", 1))
        )
        existed = [pin.has_existed for pin in pins]
        assert existed == sorted(existed), events
        assert len({pin.id for pin in pins}) == 1
        reached.update(pin.state for pin in pins)
    assert reached == set(State)


@pytest.mark.parametrize("now", [5, 1000, 2000])
def test_a_move_wins_a_merge_whatever_the_clock_and_host_names_say(now):
    assert merged(PRESENT, moved_by(1, PRESENT, "a", now)).host == "a"


def test_a_superseded_leader_whose_clock_is_ahead_loses_and_its_generation_is_passed():
    superseded = moved_by(1, PRESENT, "y", 9000)
    winner = merged(PRESENT, superseded, moved_by(2, PRESENT, "a", 1500))
    assert (winner.host, winner.generation) == ("a", 9001)
    assert merged(winner, superseded) == winner


def test_a_move_by_an_older_release_wins_although_it_drops_the_new_fields():
    older = msgspec.convert({"host": "a", "ts": 2000, "confirmed": True, "exists": True}, VolumePin)
    assert merged(PRESENT, older) == older
    assert merged(older, moved_by(3, older, "b", 7)).host == "b"


def test_a_volume_that_is_created_again_is_another_one_even_if_the_clock_went_back():
    assert merged(PRESENT, deleted=1001) is None
    again = create(KEY, "z", 5, deleted_at=1001)
    assert again.id != PRESENT.id
    assert merged(PRESENT, again, deleted=1001) == again


def test_a_swap_is_abandoned_once_its_lock_is_gone():
    swapping = replace(PRESENT, swap="op1", lock=VolumeLock(id="op1", reason="a restore", until_ts=2000))
    assert PRESENT.abandoned_swap == swapping.abandoned_swap == ""
    assert replace(swapping, lock=None).abandoned_swap == "op1"
