"""cantal collects the metrics of an application in a container."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cantal.agent_runner import WITH_CONTAINERS, Agent, running
from tests.lithos.machine import Machine, shell
from tests.waiting import wait_until

WEB = {"web": {"image": "first", "config": "/config/web.yaml"}}
COUNT = "from prometheus_client import Counter; Counter('orders_of_container', 'Orders.').inc(7)"


def _open_numbers(agent: Agent) -> list[str]:
    """Files of programs the agent holds open."""
    assert agent.process is not None
    descriptors = list(Path(f"/proc/{agent.process.pid}/fd").iterdir())
    targets = [os.readlink(one) for one in descriptors if one.is_symlink()]
    return [target for target in targets if "counter_4711471" in target]


@pytest.mark.alone("publishing")  # an agent sees the programs of all tests
def test_numbers_come_out_of_a_container_and_hold_nothing_back(machine: Machine, tmp_path: Path) -> None:
    script = "busybox cp /data/counter.db /tmp/counter_4711471.db; exec busybox sleep 1000"
    config = shell(script, environ={"PATH": "/bin", "PROMETHEUS_MULTIPROC_DIR": "/tmp"}, volumes="<volumes>")
    image = machine.image("first", {"web": str(config).replace("'<volumes>'", "{/tmp: !Tmpfs {size: 1Mi}}")})
    subprocess.run([sys.executable, "-c", COUNT], env={"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}, check=True)
    next(tmp_path.glob("counter_*.db")).rename(image / "data/counter.db")
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready")
    with running(Agent(tmp_path, 1, WITH_CONTAINERS)) as (agent,):
        labels = "instance=node-1,instance_name=shop/web.0,process=web,sandbox=shop"
        wait_until(lambda: agent.values("orders_of_container_total"), "its series")
        [(found, value)] = agent.values("orders_of_container_total").items()
        assert ",".join(sorted(one for one in found.split(",") if not one.startswith("container="))) == labels
        assert value == 7
        wait_until(lambda: agent.values('container_last_seen{name="shop:web.0",image="first"}'), "its image label")
        assert _open_numbers(agent)
        machine.processes({})
        machine.signal(signal.SIGHUP)
        wait_until(lambda: not agent.values("orders_of_container_total"), "their end")
        wait_until(lambda: not _open_numbers(agent), "the release of the tmpfs")
