"""Real servers, started as their official images start them, keep their data over a restart and an upgrade."""

import json
import os
import signal
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow]

PSQL = "/usr/lib/postgresql/*/bin/psql -At postgres -c"
RABBITMQCTL = "gosu app env HOME=/data /usr/lib/rabbitmq/bin/rabbitmqctl -q"
GET = "busybox wget -q -O - http://127.0.0.1"


class Service(NamedTuple):
    stop_signal: str
    ready: str  # an exec health check
    write: str
    read: str  # prints `kept`
    logged: str


SERVICES = {
    "postgres": Service(
        "INT", f"{PSQL} 'select 1'", f"""{PSQL} "create table t as select 'kept'" """, f"{PSQL} 'table t'",
        "database system is shut down",
    ),
    "redis": Service("TERM", "redis-cli ping | grep PONG", "redis-cli set k kept", "redis-cli get k", "DB saved"),
    "mariadb": Service(
        "TERM", "mariadb -e 'select 1'", """mariadb -e "create database d; create table d.t select 'kept' v" """,
        "mariadb -Ne 'select v from d.t'", "Shutdown complete",
    ),
    "rabbitmq": Service(
        "TERM", "busybox netstat -ltn | grep ':5672 '", f"{RABBITMQCTL} await_startup && {RABBITMQCTL} add_vhost kept",
        f"{RABBITMQCTL} await_startup && {RABBITMQCTL} list_vhosts", "SIGTERM received",
    ),
    "nginx": Service("QUIT", f"{GET}/none 2>&1 | grep 404", "echo kept > /data/note", f"{GET}/note", "GET /note"),
    "apache": Service("WINCH", f"{GET}/index.php", f"{GET}/index.php?note=kept", f"{GET}/index.php", "note=kept HTTP"),
}  # fmt: skip

CONFIG = """
executable: /entrypoints/{name}
environ: {{ PATH: /usr/sbin:/usr/bin:/sbin:/bin, LANG: C.UTF-8 }}
writable-root: true
fileno-limit: 65536
stop-signal: {signal}
kill-timeout: 100
readiness: {{ exec: [/bin/sh, -c, {ready}], interval: 0.3, timeout: 60, deadline: 300 }}
volumes: {{ /data: !Volume {{ name: data }} }}
"""


@pytest.fixture(scope="module")
def images():
    configs = {
        f"config/{name}.yaml": CONFIG.format(name=name, signal=one.stop_signal, ready=json.dumps(one.ready))
        for name, one in SERVICES.items()
    }
    unpacked_packages()
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        for version in ("v1", "v2"):
            make_image(Path(directory, version), configs)
        yield directory


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", SERVICES)
def test_start_restart_upgrade_and_stop_keep_the_data(machine, images, name):
    service = SERVICES[name]
    machine.default_sandbox(network="bridged")
    (machine.images / "shop").symlink_to(images)

    def inside(script):
        done = machine.run(
            "lithos_cmd", "--master", machine.config, "--in", "shop/app.0", "sh", "-c", script, stdin=subprocess.DEVNULL
        )
        assert done.returncode == 0, done.stdout + done.stderr + machine.describe()
        return done.stdout.split()

    def ready_after(earlier_pid):
        def ready():
            assert "exited with code 1" not in machine.log(), machine.describe()
            found = machine.instances().get("shop/app.0")
            return found and found.state == "ready" and found.pid != earlier_pid and found.pid

        return wait_until(ready, machine.describe, 300)

    machine.processes({"app": {"image": "v1", "config": f"/config/{name}.yaml"}})
    machine.start()
    pid = ready_after(None)
    assert os.stat(f"/proc/{pid}").st_uid > 65_535
    inside(service.write)
    if name in ("nginx", "apache"):
        assert not machine.instances()["shop/app.0"].database
    else:  # its command does not show that
        wait_until(lambda: machine.instances()["shop/app.0"].database == "data", machine.describe)

    os.kill(pid, signal.Signals[f"SIG{service.stop_signal}"])
    pid = ready_after(pid)
    assert "kept" in inside(service.read)

    assert machine.switch({"app": {"image": "v2", "config": f"/config/{name}.yaml"}}).returncode == 0
    ready_after(pid)
    assert {"kept", "v2"} <= set(inside(f"cat /version; echo; {service.read}"))

    assert machine.stop() == 0
    assert machine.log().count("exited with code 0") == 3 and service.logged in machine.output(), machine.describe()
    assert machine.leftovers() == []
