"""A real Redis that is told to save."""

import subprocess
from pathlib import Path

import pytest

from manor.host.databases.redis import MEMORY
from tests.lithos.stand_ins.images import unpacked_packages
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow]


def test_a_save_waits_until_the_server_has_loaded(tmp_path):
    packages = unpacked_packages()
    libraries = ":".join(map(str, packages.glob("usr/lib/*-linux-gnu")))
    log = tmp_path / "appendonly.aof"
    log.write_bytes(b"*3\r\n$3\r\nset\r\n$1\r\nk\r\n$4\r\nkept\r\n" * 3000)
    options = "--appendonly yes --key-load-delay 1000"
    script = f"ip link set lo up; LD_LIBRARY_PATH={libraries} exec {packages}/usr/bin/redis-server {options}"
    with subprocess.Popen(["unshare", "--net", "sh", "-ec", script], cwd=tmp_path, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: Path(f"/proc/{server.pid}/comm").read_text() == "redis-server\n", "Redis")
            MEMORY.save(server.pid, lambda: ([], {}), False)
        finally:
            server.kill()
    assert b"kept" in (tmp_path / "dump.rdb").read_bytes()
