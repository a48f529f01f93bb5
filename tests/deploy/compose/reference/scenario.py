"""The steps that every engine goes through, and how its containers' observations are read from their logs."""

import re
import shutil
import socket
from functools import partial
from pathlib import Path

from tests.waiting import NODE_ERRORS, wait_until

HERE = Path(__file__).parent
RECORDING = HERE / "docker.json"
OBSERVERS = (
    "defaults", "image", "shell-form", "new-entrypoint", "new-command", "limited", "limited-by-deploy",
    "limited-by-quota", "files", "client", "internal", "state", "image-forms", "no-command", "empty-command",
    "no-entrypoint", "empty-entrypoint", "mounted-program", "limited-forms", "file-forms",
)  # fmt: skip
PORTS = (18080, 18081, 18082, 18083, 18084, 18085, 18087, 18088)
TIMEOUT_S = 300


def copy_project(target):
    shutil.copytree(HERE / "project", target, dirs_exist_ok=True)
    shutil.copy(shutil.which("busybox"), target)
    (target / "variables.env").rename(target / ".env")
    (target / ".dockerignore").write_text("*\n!bin\n!busybox\n!version\n")
    return target


def finished_runs(log):
    """Return the observations of each run of `observe` that has reached its end, by the run's id."""
    runs = {run: {} for run in re.findall(r"OBS (\w+) done\b", log)}
    for run, name, value in re.findall(r"(?m)OBS (\w+) ([\w-]+)=(.*?)\r?$", log):
        if run in runs:
            runs[run][name] = value
    return runs


def serves_page(connect):
    try:
        with connect() as connection, connection.makefile("rb") as response:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return b"hello" in response.read()
    except OSError:
        return False


def published_ports(cluster):
    """Whether the last node serves each published port on its loopback, and to other machines."""
    node = cluster.names[-1]
    places = {
        "loopback": lambda port: cluster.connect(node, port),
        "outside": lambda port: socket.create_connection((cluster.address(node), port), 10),
    }
    wait_until(
        lambda: serves_page(partial(places["loopback"], PORTS[0])),
        "the first port",
        within_s=TIMEOUT_S,
        tolerate=NODE_ERRORS,
    )
    return {f"{name}-{port}": serves_page(partial(place, port)) for name, place in places.items() for port in PORTS}


def observe(engine, project):
    """Return `STEP/SERVICE/NAME` -> value. An engine that runs on nodes has a `cluster`, and is also rebooted."""
    observations, seen = {}, set()

    def collect(step, service):
        def new_runs():
            runs = finished_runs(engine.logs(service))
            return {run: runs[run] for run in runs.keys() - seen} or None

        runs = wait_until(
            new_runs, f"the observations of {service} after the {step}", within_s=TIMEOUT_S, tolerate=NODE_ERRORS
        )
        assert len(runs) == 1, f"{service} has started {len(runs)} times after the {step}"
        seen.update(runs)
        observations.update({f"{step}/{service}/{name}": value for name, value in runs.popitem()[1].items()})

    engine.deploy()
    for service in OBSERVERS:
        collect("start", service)
    for name, is_served in (published_ports(engine.cluster) if engine.cluster else {}).items():
        observations[f"start/named/{name}"] = "yes" if is_served else "no"
    engine.restart("own-signal", "state")
    collect("restart", "state")
    (project / "version").write_text("2\n")
    (project / "site/index.txt").write_text("second\n")
    (project / "uploads/seed.txt").write_text("changed in the repository\n")
    engine.deploy()
    collect("update", "state")
    if cluster := engine.cluster:
        for node in cluster.names:
            cluster.kill_node(node)
        for node in cluster.names:
            cluster.start_node(node)
        collect("reboot", "state")
    return observations
