import gc

import pytest


@pytest.fixture(autouse=True)
def collect_garbage_again():
    """A `World` turns the collector off. The finished ones would otherwise hold gigabytes until the run ends."""
    yield
    gc.enable()
