"""The file layouts of different prometheus_client versions."""

import json
import struct

import pytest
from prometheus_client.utils import floatToGoString

from manor.cantal.sources.multiprocess_files import Entries, Merged, format_bucket_bound, kind_of
from manor.cantal.store.series import labels_of


@pytest.mark.parametrize("initial", [1, 3])
@pytest.mark.parametrize(("help_", "timestamp"), [([], b""), (["Help."], b""), (["Help."], bytes(8))])
def test_layout_is_detected_and_kept_as_the_file_grows(help_, timestamp, initial):
    merged, entries, data = Merged(lambda key: labels_of(key.sample)), Entries(kind_of("counter_1.db")), bytes(8)
    for count in range(1, 6):
        key = json.dumps(["m", "m" * count, {}, *help_]).encode()
        data += (
            struct.pack("=i", len(key)) + key + b" " * (8 - (len(key) + 4) % 8) + struct.pack("d", count) + timestamp
        )
        if count >= initial:
            assert merged.learn(entries, data) == []
            entries.gather(data)
            assert merged.total([entries])[0].tolist() == list(range(1, count + 1))


def test_bucket_bounds_are_formatted_like_the_client_library():
    bounds = [digits * 10.0**power for power in range(-9, 25) for digits in (0, 1, -1, 2.5, 9.9999999, 4 / 3)]
    bounds += map(float, ("inf", "-inf", "nan"))
    assert list(map(format_bucket_bound, bounds)) == list(map(floatToGoString, bounds))
