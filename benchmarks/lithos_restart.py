"""Restart latency after SIGKILL under lithos, supervisord, runit and s6, beside `runc run` and an `exec` probe.

Each supervisor runs the same sleeper, which reports its start through a pipe. It is killed only after any restart
backoff has passed. lithos creates a new container, or with `restart-process-only` forks in the existing one. A Compose
service's container also has its own ids, set-id programs and a kept writable layer.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

from benchmarks import children
from benchmarks.measure import Row, Size, find_peer, in_turn, seconds
from benchmarks.rootfs import make_rootfs
from manor.host.kernel import cgroups
from manor.lithos.instance.container_exec import request_exec
from manor.lithos.process_config import read_status

LIVED_S = 1.1
RUNC, PROBE = "runc run", "an `exec` probe"
# Budgets for a restart, a process-only restart and a probe, on a machine where `runc run` takes 33 ms.
NEW_AT_MOST, SAME_AT_MOST, PROBE_AT_MOST = 15 / 33, 3 / 33, 5 / 33
KEPT_LAYER_AT_MOST = 0.4


def run(size: Size) -> Iterable[Row]:
    runs = 9 if size is Size.FULL else 1
    supervisors = {
        "supervisord": (find_peer("supervisord", "supervisor", size), under_supervisord),
        "runit": (find_peer("runsv", "runit", size), under_service_directory),
        "s6": (find_peer("s6-supervise", "s6", size), under_service_directory),
    }
    runc = find_peer("runc", "runc", size)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-"))).resolve()
        directory.chmod(0o755)  # lithos' sleepers are not root
        kept = [*stack.enter_context(under_lithos(directory / "lithos"))]
        kept += stack.enter_context(under_lithos(directory / f"{directory.name}-compose/lithos", like_compose=True))
        there = []
        for name, (program, keep) in supervisors.items():
            if program is not None:
                there.append(name)
                kept.append(stack.enter_context(keep(program, directory / name)))
        works = [sleeper.restart_s for sleeper in kept]
        if runc is not None:
            there.append(RUNC)
            works.append(partial(seconds, runc_run(runc, directory)))
        works.insert(0, partial(seconds, exec_probe(directory / "lithos")))
        probe_s, ours_s, process_s, compose_s, *peers_s = in_turn(runs, *works)
    peers = dict(zip(there, peers_s, strict=True))
    for what, own_s, at_most in (
        ("from SIGKILL until the successor runs", ours_s, NEW_AT_MOST),
        ("the same, restart-process-only", process_s, SAME_AT_MOST),
        ("the same, with a kept writable layer", compose_s, KEPT_LAYER_AT_MOST),
        (PROBE, probe_s, PROBE_AT_MOST),
    ):
        if not peers:
            yield Row(what, own_s, "s")
        for name, peer_s in peers.items():
            if name == RUNC:
                yield Row(what, own_s, "s", name, peer_s, at_most=at_most)
            elif what != PROBE:
                yield Row(what, own_s, "s", name, peer_s)


class KeptSleeper:
    """The sleeper of one supervisor: its pipe, and how its process is found.

    Args:
        directory: where its pipe is made; the sleeper sees it as `seen_as`.
    """

    def __init__(self, directory: Path, *, seen_as: Path | None = None) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        pipe = directory / "begun"
        os.mkfifo(pipe)
        pipe.chmod(0o666)
        self._fd = os.open(pipe, os.O_RDWR)
        self.script = f"echo $$ > {(seen_as or directory) / 'begun'}; exec /bin/busybox sleep 1000"
        self.find_pid: Callable[[int], int] = lambda told: told
        self.pid = 0
        self._began = 0.0

    def wait_begun(self) -> None:
        if not select.select([self._fd], [], [], children.PATIENCE_S)[0]:
            raise TimeoutError(f"not within {children.PATIENCE_S:g} s: the sleeper begins")
        self._began = time.perf_counter()
        self.pid = self.find_pid(int(os.read(self._fd, 100)))

    def restart_s(self) -> float:
        time.sleep(max(0.0, self._began + LIVED_S - time.perf_counter()))
        killed = time.perf_counter()
        os.kill(self.pid, signal.SIGKILL)
        self.wait_begun()
        return self._began - killed

    def close(self) -> None:
        os.close(self._fd)


@contextlib.contextmanager
def under_lithos(directory: Path, *, like_compose: bool = False) -> Iterator[list[KeptSleeper]]:
    """One sleeper that restarts in a new container and, unless `like_compose`, one that restarts only its process."""
    names = ("new",) if like_compose else ("new", "same")
    directory.mkdir(mode=0o700 if like_compose else 0o755, parents=True)  # as `own-ids` requires of host paths
    sleepers = {name: KeptSleeper(directory / "data" / name, seen_as=Path("/data", name)) for name in names}
    configs = {}
    for name, sleeper in sleepers.items():
        configs[name] = (
            f"executable: /bin/sh\narguments: [-c, {json.dumps(sleeper.script)}]\n"
            f"restart-timeout: {LIVED_S - 0.1}\nvolumes: {{/data: !Persistent {{path: /data}}}}\n"
            f"restart-process-only: {json.dumps(name == 'same')}\n"
        ) + "writable-root: true\nwritable-root-on-disk: true\nset-id: true\n" * like_compose
    status = directory / "run/status.json"

    def instance_pid(name: str, before: int) -> int | None:
        """Return the host PID (not the one in the container), once it differs from `before`."""
        found = read_status(status)
        pids = [one.pid for one in found.instances if one.name == f"bench/{name}.0"] if found else []
        return next((pid for pid in pids if pid not in (None, before)), None)

    def find_pid(name: str, sleeper: KeptSleeper, _told: int) -> int:
        return children.wait_until(lambda: instance_pid(name, sleeper.pid) or 0, f"bench/{name}.0 in {status}")

    for name, sleeper in sleepers.items():
        sleeper.find_pid = partial(find_pid, name, sleeper)
    with master(directory, configs, instances=1, own_ids=like_compose):
        for sleeper in sleepers.values():
            sleeper.wait_begun()
        yield [*sleepers.values()]
        for sleeper in sleepers.values():
            sleeper.close()


@contextlib.contextmanager
def master(
    directory: Path, configs: Mapping[str, str], *, instances: int, own_ids: bool = False, output_count: int = 5
) -> Iterator[subprocess.Popen[bytes]]:
    """Run lithos_tree with one image that holds these container configs. `data` is writable for them."""
    cgroup = f"{directory.parent.name}.slice"
    documents = {
        "master": {
            "runtime-dir": str(directory / "run"),
            "log-dir": str(directory / "log"),
            "cgroup-name": cgroup,
        },
        "sandboxes/bench": {
            "image-dir": str(directory / "images"),
            "allow-users": ["1-100"],
            "default-user": 1,
            "own-ids": own_ids,
            "allow-set-id": own_ids,
            "volumes-dir": str(directory / "volumes"),
            "output-count": output_count,
            "allow-groups": ["0-100"],
            "writable-paths": {"/data": str(directory / "data")},
        },
        "processes/bench": {
            name: {"image": "tiny", "config": f"/config/{name}.yaml", "instances": instances, "keep-layers": instances}
            for name in configs
        },
    }
    for path, document in documents.items():
        file = directory / f"{path}.yaml"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(document))  # which is YAML
    for name in ("run", "log", "data"):
        (directory / name).mkdir(exist_ok=True)
    image = make_rootfs(directory / "images/tiny")
    for name, config in configs.items():
        (image / f"config/{name}.yaml").write_text(config)
    words = [children.ours("lithos_tree"), "--config", f"{directory}/master.yaml"]
    try:
        environ = {"PROMETHEUS_MULTIPROC_DIR": str(directory / "run/metrics")}  # as in lithos.service
        with children.running(words, log=directory / "tree.log", environ=environ) as process:
            yield process
    finally:
        # A master that stopped cleanly has left neither.
        with contextlib.suppress(OSError):
            cgroups.kill_all(f"/{cgroup}")
            cgroups.remove(f"/{cgroup}")


def exec_probe(directory: Path) -> Callable[[], object]:
    """An exec probe as the master runs it: init starts a program in the container and reports its exit status."""
    files = next(path for path in (directory / "run/containers").glob("bench+same.0+*") if path.is_dir())

    def probe() -> None:
        with open(os.devnull) as nothing, request_exec(files, ["/bin/true"], [], [nothing.fileno()] * 3) as connection:
            connection.setblocking(True)
            assert connection.recv(100) == b"0"

    return probe


def runc_run(program: str, directory: Path) -> Callable[[], object]:
    """Run the same files with the defaults of `runc spec`."""
    bundle = directory / "bundle"
    bundle.mkdir()
    children.run([program, "spec"], cwd=bundle)
    config = json.loads((bundle / "config.json").read_text())
    config["process"] |= {"terminal": False, "args": ["/bin/true"]}
    config["root"]["path"] = str(directory / "lithos/images/tiny")
    (bundle / "config.json").write_text(json.dumps(config))
    return lambda: children.run([program, "--root", directory / "runc", "run", directory.name], cwd=bundle)


@contextlib.contextmanager
def under_supervisord(program: str, directory: Path) -> Iterator[KeptSleeper]:
    with contextlib.closing(KeptSleeper(directory)) as sleeper:
        config = directory / "supervisord.conf"
        config.write_text(
            f"[supervisord]\nnodaemon=true\nuser=root\nlogfile={directory}/log\npidfile={directory}/pid\n"
            f"childlogdir={directory}\n[program:sleeper]\ncommand=/bin/sh {script(directory, sleeper)}\n"
        )
        with children.running([program, "-c", config], log=directory / "supervisord.log"):
            sleeper.wait_begun()
            yield sleeper


@contextlib.contextmanager
def under_service_directory(program: str, directory: Path) -> Iterator[KeptSleeper]:
    with contextlib.closing(KeptSleeper(directory)) as sleeper:
        service = directory / "service"
        service.mkdir()
        shutil.copy(script(directory, sleeper), service / "run")
        with children.running([program, service], log=directory / "log"):
            sleeper.wait_begun()
            yield sleeper


def script(directory: Path, sleeper: KeptSleeper) -> Path:
    file = directory / "sleeper"
    file.write_text(f"#!/bin/sh\n{sleeper.script}\n")
    file.chmod(0o755)
    return file
