"""Fetching objects from an rsync daemon that does not run as root, as on an installed node."""

from __future__ import annotations

import os
import random
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from manor.delivery.rsync_daemon import daemon_command, fetch_command, write_config
from manor.trust.keys import ClusterKeys

pytestmark = pytest.mark.system

NOBODY = 65534
DEADLINE_S = 60.0


@pytest.fixture
def place() -> Iterator[Path]:
    """Where another user may go: the usual directory is closed to him."""
    with tempfile.TemporaryDirectory(prefix="manor-test-") as name:
        yield Path(name)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root becomes somebody else")
def test_a_daemon_of_an_ordinary_user_hands_out_objects(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key = place / "cluster.key"
    key.write_text("c" * 64 + "\n")
    key.chmod(0o600)
    keys = ClusterKeys.read(key).purpose("delivery")
    for directory in ("state", "objects", "came"):
        (place / directory).mkdir()
    (place / "objects/one").write_text("1")
    host, port = f"127.{random.randint(1, 250)}.{random.randint(1, 250)}.7", 8378  # nobody else's
    with monkeypatch.context() as patched:
        patched.setattr(os, "geteuid", lambda: NOBODY)
        config = write_config(place / "state", host, port, {"site": place / "objects"}, [host], keys)
    for path in (place, *place.rglob("*")):
        os.chown(path, NOBODY, NOBODY)
    as_nobody = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    with subprocess.Popen([*as_nobody, *daemon_command(config)], stdin=subprocess.DEVNULL) as daemon:
        try:
            words, environment = fetch_command(host, host, port, "site", str(place / "came"), keys)
            until = time.monotonic() + DEADLINE_S
            while not (place / "came/one").exists() and time.monotonic() < until:
                done = subprocess.run(words, env=environment, input="one\n", capture_output=True, text=True)
                time.sleep(0.1)
            assert (place / "came/one").read_text() == "1", done.stderr
        finally:
            daemon.terminate()
