from pathlib import Path

import pytest

from manor.config.errors import ManorError
from manor.data.rehearsal import resources
from manor.data.rehearsal.resources import UNKNOWN_MEMORY_BYTES, Resources, estimate_memory, require_resources

GIB = 1 << 30


@pytest.mark.parametrize(
    ("available", "refusal"),
    [
        (Resources(GIB, 9 * GIB), "needs 2.0 GiB in /copies, and 1.0 GiB is available; free some disk space"),
        (Resources(2 * GIB, GIB), "needs 3.0 GiB of memory, and 1.0 GiB is available; add memory"),
    ],
)
def test_a_copy_that_does_not_fit_is_refused_with_both_sizes(available, refusal):
    needed = Resources(2 * GIB, 3 * GIB)
    require_resources(needed, needed, Path("/copies"))
    with pytest.raises(ManorError, match=refusal):
        require_resources(needed, available, Path("/copies"))


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        (["db", "web", "proxy"], 900 + 50 + 5 + 50),
        (["db"], 900 + UNKNOWN_MEMORY_BYTES),
        (["web", "new"], 50 + 2 * UNKNOWN_MEMORY_BYTES),
    ],
)
def test_the_memory_is_that_of_the_services_and_of_one_migration(services, expected):
    assert estimate_memory(services, ["db"], {"db": 900, "web": 50, "proxy": 5, "worker": 7000}) == expected


def test_a_rehearsal_ends_before_the_memory_does(tmp_path, monkeypatch):
    monkeypatch.setattr(resources, "is_nearly_full", lambda *_: False)
    assert resources.find_shortage(tmp_path) == ""
    monkeypatch.setattr(resources, "MEMORY_RESERVE_BYTES", 1 << 60)
    assert resources.find_shortage(tmp_path).startswith("its memory has nearly run out")
    assert resources.measure_available(tmp_path).memory_bytes == 0
