"""What own ids and a writable root add to a container's start, beside a read-only root, runc and podman.

A single start is lithos' whole start path, in this process, until `true` has exited and the container is removed; the
peers' figures include their own program's start. A hundred are timed from the start of a master until all are ready.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from benchmarks.lithos_many import SLEEPER, wait_ready
from benchmarks.lithos_restart import master, runc_run
from benchmarks.measure import Row, Size, find_peer, in_turn, seconds
from benchmarks.rootfs import make_rootfs
from benchmarks.vagga_warm_start import podman_run
from manor.host.kernel import cgroups, process
from manor.host.lithos_files.field_types import InstanceName, Span
from manor.host.lithos_files.state import Record
from manor.lithos.instance.host import Host, prepare, take_down
from manor.lithos.instance.start import Request, remove, start
from manor.lithos.process_config import ContainerConfig, MasterConfig, Places, ProcessEntry, SandboxConfig
from manor.lithos.validation.resolve import resolve_instance

AT_MOST = 1.3
READ_ONLY = "read-only root"


def run(size: Size) -> Iterable[Row]:
    runs, rounds, count = (40, 3, 100) if size is Size.FULL else (1, 1, 2)
    runc, podman = find_peer("runc", "runc", size), find_peer("podman", "podman", size)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-"))).resolve()
        directory.chmod(0o755)
        image, host = make_rootfs(directory / "lithos/images/tiny"), stack.enter_context(prepared_host(directory))
        add_network_files(image)
        peers = {READ_ONLY: run_true(host, image, own_ids=False)}
        if runc is not None:
            peers["runc run"] = runc_run(runc, directory)
        if podman is not None and size is Size.FULL:
            peers["podman run"] = stack.enter_context(podman_run(podman, directory, image))
        works = (run_true(host, image, own_ids=True), *peers.values())
        ours_s, *peers_s = in_turn(runs, *(partial(undisturbed_s, work) for work in works))
    for peer, peer_s in zip(peers, peers_s, strict=True):
        at_most = AT_MOST if peer == READ_ONLY else None
        yield Row("a container with own ids and a writable root", ours_s, "s", peer, peer_s, at_most=at_most)
    ours_s, peer_s = in_turn(rounds, *(partial(start_many_s, count, own_ids=own) for own in (True, False)))
    yield Row(f"{count} of them, from the master's start", ours_s, "s", READ_ONLY, peer_s, at_most=AT_MOST)


def add_network_files(image: Path) -> None:
    """Real images have these. Without them, only the container with own ids would pay for mounting them."""
    (image / "etc").mkdir(parents=True, exist_ok=True)
    for name in ("hosts", "resolv.conf"):
        (image / "etc" / name).touch()


def undisturbed_s(work: Callable[[], object]) -> float:
    time.sleep(0.1)  # the kernel tears down the previous container in the background
    return seconds(work)


@contextlib.contextmanager
def prepared_host(directory: Path) -> Iterator[Host]:
    config = MasterConfig(
        runtime_dir=f"{directory}/run", log_dir=f"{directory}/log", cgroup_name=f"{directory.name}.slice"
    )
    host = prepare(config, Places.of(config, directory / "master.yaml"))
    process.set_child_subreaper()
    try:
        yield host
    finally:
        take_down(host)
        cgroups.remove(f"/{config.cgroup_name}")


def run_true(host: Host, image: Path, *, own_ids: bool) -> Callable[[], object]:
    name, entry = InstanceName("bench", "true", int(own_ids)), ProcessEntry(image=image.name, config="/true.yaml")
    sandbox = SandboxConfig(allow_users=(Span(1, 1),), allow_groups=(Span(1, 1),), own_ids=own_ids)
    instance, _ = resolve_instance(
        name, entry, sandbox, ContainerConfig(executable="/bin/true", writable_root=own_ids), image
    )
    assert instance is not None
    record = Record(
        name=str(name), owner="cmd", config=instance.config, id=name.container_id(0), boot_id="", state="starting",
        cgroup=host.cgroup_path(name.cgroup), output=f"{host.places.output}/bench/true.log",
    )  # fmt: skip

    def work() -> None:
        container = start(Request(instance=instance, record=record), host).container
        assert os.waitpid(container.pid, 0)[1] == 0
        os.close(container.pidfd)
        remove(record, host, retired=False)

    return work


def start_many_s(count: int, *, own_ids: bool) -> float:
    config = SLEEPER + "writable-root: true\n" * own_ids
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as place:
        directory = Path(place).resolve() / "lithos"
        add_network_files(directory / "images/tiny")
        with master(directory, {"sleeper": config}, instances=count, own_ids=own_ids):
            return seconds(lambda: wait_ready(directory, count))
