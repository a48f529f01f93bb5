"""Fixtures that start real containers and kill them after each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from manor.host.kernel import process, syscalls
from tests.host.container.container_starts import Containers


@pytest.fixture
def containers(tmp_path: Path) -> Iterator[Containers]:
    process.set_child_subreaper()
    place = Containers(tmp_path)
    yield place
    place.end_all()
    syscalls.libc.prctl(process._PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)  # orphans of other tests are not ours


@pytest.fixture
def devices(tmp_path: Path) -> Iterator[Path]:
    """A directory with device nodes of its own, as production containers see them."""
    from manor.host.lithos_files.master_config import MasterConfig, Places
    from manor.lithos.instance.host import prepare, take_down

    config = MasterConfig(runtime_dir=str(tmp_path / "run"), log_dir=str(tmp_path / "log"))
    host = prepare(config, Places.of(config, tmp_path / "master.yaml"))
    yield host.places.devices
    assert take_down(host)
