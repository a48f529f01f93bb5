"""Fixtures for cantal's tests."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cantal.sources.manual_scanner import open_descriptors


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """For programs of other users; pytest's own directories are root's alone."""
    with tempfile.TemporaryDirectory(prefix="manor-test-") as name:
        os.chmod(name, 0o777)
        yield Path(name)


@pytest.fixture(autouse=True)
def give_back_kept_descriptors(request: pytest.FixtureRequest) -> Iterator[None]:
    """A scanner keeps its files open as long as its process lives; here many scanners live in one process."""
    if not hasattr(request.module, "Scanned"):
        yield
        return
    before = open_descriptors()
    yield
    for descriptor, target in open_descriptors().items() - before.items():
        if target.startswith(("/proc/", "/sys/")) or "/pytest-" in target or "/manor-test-" in target:
            os.close(descriptor)
