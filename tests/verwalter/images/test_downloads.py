"""Serving objects to other nodes."""

import json

import pytest

from manor.delivery.errors import BadUsage
from manor.verwalter.images.downloads import LEASE_S, DownloadSlots, read_objects


def test_two_nodes_download_at_a_time_and_a_dead_one_loses_its_slot():
    slots = DownloadSlots()
    assert [slots.acquire(node, 0) for node in "abca"] == [True, True, False, True]
    slots.release("a")
    assert [slots.acquire(node, 1) for node in "cd"] == [True, False]
    assert [slots.acquire(node, LEASE_S) for node in "db"] == [True, False]


@pytest.mark.parametrize("wanted", [["../other", 0, 1], ["0" * 64, -1, 1], ["0" * 64, 0, 1 << 30], "text"])
def test_only_bounded_ranges_of_objects_are_served(tmp_path, wanted):
    with pytest.raises(BadUsage):
        read_objects(tmp_path, json.dumps([wanted]).encode())
