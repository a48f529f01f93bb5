"""A real verwalter leader and cantal agent in clusters of 100 and 1,000 nodes, whose other nodes are simulated.

There are 100 roles, each a service, and 20 instances per node. Every node reports all 100 images. The daemons have
their default timers and systemd's default limit of 1,024 open files, in a network namespace of their own. The peer of
each figure is the same figure with 100 nodes, so linear growth is a ratio of 10.

A round is timed from a node's report of a crash to the announcement of the schedule, and distribution from there until
the last node has it. The CPU time of a change lasts until all is quiet again, less what a quiet leader uses meanwhile.
For a takeover the leader is killed and started again, and timed from its first heartbeat until the last node has its
schedule. `simulated_nodes.py` says what the simulation leaves out.

A leader of 1,000 nodes needs a CPU to itself: on a saturated machine it misses heartbeats.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import re
import resource
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from benchmarks import children
from benchmarks.measure import Row, Size, cpu_s, seconds
from benchmarks.simulated_nodes import CLUSTER, LEADER, LEADER_ID, Fleet, SimulatedNode
from manor.cli.remote import THIS_MACHINE
from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.host.kernel import namespaces
from manor.http.client import Client, ClientError
from manor.http.trust.keys import ClusterKeys, generate_key
from manor.model.limits import NODES_MAX
from manor.verwalter.render.node_report import REPORT_EVERY_S
from manor.verwalter.settings import ElectionTimes

T = TypeVar("T")

INSTANCES_PER_NODE = 20
RATIO_MAX = 12  # linear, with room for noise
CANTAL = "cantal-agent --cluster-key-file {0}/cluster.key --cluster-name {1} --node-name leader"
VERWALTER = "verwalter --key-file {0}/cluster.key --cluster {1} --name leader --hostname leader --log-dir {0}/log"
HEARTBEAT_GAP = "longest gap between heartbeats", "s"


def run(size: Size) -> Iterable[Row]:
    sizes, roles, repeats, quiet_s = ((100, 1000), 100, 3, REPORT_EVERY_S) if size is Size.FULL else ((3, 6), 2, 1, 0.2)
    small, large = (measure_in_namespace(nodes, roles, repeats, quiet_s) for nodes in sizes)
    for key, figure in large.items():
        what, unit = f"{sizes[1]:,} nodes: {key[0]}", key[1]
        if key == HEARTBEAT_GAP:  # after a longer one, followers would start an election
            yield Row(what, figure, unit, at_most=ElectionTimes().message_timeout[0])
        elif small.get(key):
            yield Row(what, figure, unit, f"{sizes[0]} nodes", small[key], at_most=RATIO_MAX)
        else:
            yield Row(what, figure, unit)


def measure_in_namespace(nodes: int, roles: int, repeats: int, quiet_s: float) -> dict[tuple[str, str], float]:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    namespace = namespaces.new_network_namespace()
    gc.disable()  # a collection would pause all simulated nodes at once
    try:
        with tempfile.TemporaryDirectory(prefix="manor-bench-") as name:
            work = measure(Path(name), nodes, roles, repeats, quiet_s)
            return namespaces.in_network_namespace(namespace, lambda: asyncio.run(work))
    finally:
        gc.enable()
        os.close(namespace)


async def measure(
    directory: Path, nodes: int, roles: int, repeats: int, quiet_s: float
) -> dict[tuple[str, str], float]:
    children.run(["ip", "link", "set", "lo", "up"])
    images, wanted = {f"role{number}": f"web.{number}" for number in range(roles)}, nodes * INSTANCES_PER_NODE
    write_config(directory, images, wanted // roles)
    with Fleet(ClusterKeys.read(directory / "cluster.key"), images) as fleet:
        cantal = start(fleet, directory, CANTAL)
        followers = [await fleet.add(number) for number in range(1, nodes)]
        await until(lambda: count_series() == nodes, "cantal reaches all nodes")
        leader = start(fleet, directory, VERWALTER)
        await until(lambda: all(node.envelope for node in followers), "all nodes have a schedule")
        await settle(fleet)
        quiet_share, changes = await cpu_share(leader.pid, quiet_s), []
        for node in followers[:repeats]:
            changes.append(await crash_instance(fleet, node, leader.pid, quiet_share))
        round_s, distribution_s, change_cpu_s = map(statistics.median, zip(*changes, strict=True))

        def query() -> None:
            assert count_series() == nodes

        def status() -> None:
            words = [children.ours("manor"), "status", "--cluster", THIS_MACHINE]
            shown = subprocess.run(words, capture_output=True, text=True, timeout=children.PATIENCE_S)
            ready = sum(map(int, re.findall(r"(?m)^role\d+ +v1 +(\d+)/", shown.stdout)))
            assert (shown.stdout.count(" alive"), ready) == (nodes, wanted - repeats), shown

        figures = {
            ("scheduling round", "s"): round_s,
            ("schedule distribution", "s"): distribution_s,
            ("leader's CPU time per change", "s"): change_cpu_s,
            ("leader's CPU without changes", "% of a core"): 100 * quiet_share,
            ("cluster-wide query", "ms"): 1000 * await median_s(query, 5 * repeats),
            ("manor status", "s"): await median_s(status, repeats),
            ("leader's peak memory, without the scheduler", "MiB"): peak_mib(leader.pid),
            ("cantal's peak memory", "MiB"): peak_mib(cantal.pid),
            HEARTBEAT_GAP: max(later - earlier for earlier, later in pairwise(fleet.heartbeats)),
            ("repeated by the nodes", "requests"): fleet.failed_requests,
        }
        election = await asyncio.to_thread(get, VERWALTER_PORT, "/v1/election")
        figures["takeover by a new leader", "s"] = await take_over(fleet, directory, leader)
        if nodes == NODES_MAX:
            assert (election["state"], election["counts"]["became_leader"]) == ("Leader", 1), election
            extra = await fleet.add(nodes)
            await until(lambda: "at most 1,000 nodes" in extra.refusal, "one node too many is refused")
        return figures


def write_config(directory: Path, images: dict[str, str], instances: int) -> None:
    role = {"template": "none/v1", "daemons": {"web": {"instances": instances, "listen": [80]}}}
    files = {
        "verwalter.yaml": {"lithos": {"master": f"{directory}/no-lithos/master.yaml"}},
        "scheduler/v1/roles.yaml": {"schema": "1", "roles": dict.fromkeys(images, role)},
        "templates/none/v1/none.render.yaml": {"templates": {}, "commands": []},
        **{f"runtime/{name}/v1.yaml": {"daemons": {"web": {"image": image}}} for name, image in images.items()},
    }
    for name, document in files.items():
        path = directory / "verwalter/etc" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(document))
    (directory / "cluster.key").touch(0o600)
    (directory / "cluster.key").write_text(generate_key())


def start(fleet: Fleet, directory: Path, command: str) -> subprocess.Popen[bytes]:
    program, *flags = (word.format(directory, CLUSTER) for word in command.split())
    own = directory / program
    (own / "etc").mkdir(parents=True, exist_ok=True)
    flags += ["--config-dir", f"{own}/etc", "--storage-dir", f"{own}/var", "--host", LEADER]
    flags += ["--override-machine-id", LEADER_ID]
    like_systemd = ["setsid", "setpriv", "--pdeathsig=KILL", "prlimit", "--nofile=1024:"]
    words = [*like_systemd, children.ours(program), *flags]
    return fleet.enter_context(children.running(words, log=own / "output"))


async def cpu_share(pid: int, over_s: float) -> float:
    before_s, began = cpu_s(pid), time.monotonic()
    await asyncio.sleep(over_s)
    return (cpu_s(pid) - before_s) / (time.monotonic() - began)


async def crash_instance(
    fleet: Fleet, node: SimulatedNode, leader_pid: int, quiet_share: float
) -> tuple[float, float, float]:
    """Return the seconds of the round, of the distribution, and of the leader's CPU for both."""
    name = next(iter(node.instances))
    role = name.partition("/")[0]

    def ready_as_seen_by(one: SimulatedNode) -> int:
        assert one.envelope is not None
        return one.envelope.data["network"]["services"][f"{role}/web"]["backends"][node.name].get("ready", 0)

    before, cpu_before_s, began = ready_as_seen_by(node), cpu_s(leader_pid), time.time()
    node.instances[name] = msgspec.structs.replace(node.instances[name], state="waiting")
    node.report_due.set()
    await until(lambda: all(ready_as_seen_by(one) < before for one in fleet.nodes.values()), "all know of the crash")
    assert node.envelope is not None
    announced_at = fleet.announced_at[node.envelope.hash]
    distributed_at = max(one.adopted_at for one in fleet.nodes.values())
    await settle(fleet)
    used_s = cpu_s(leader_pid) - cpu_before_s - quiet_share * (time.time() - began)
    return announced_at - began, distributed_at - announced_at, used_s


async def take_over(fleet: Fleet, directory: Path, leader: subprocess.Popen[bytes]) -> float:
    """The new leader starts with the last schedule and without reports, as a follower that wins an election does."""
    nodes = fleet.nodes.values()
    before = next(iter(nodes)).envelope
    assert before is not None
    leader.kill()
    leader.wait()
    start(fleet, directory, VERWALTER)
    await until(lambda: all(one.envelope and one.envelope.epoch > before.epoch for one in nodes), "a new schedule")
    taken_s = max(one.adopted_at for one in nodes) - min(
        at for epoch, at in fleet.led_at.items() if epoch > before.epoch
    )
    await settle(fleet)
    for envelope in {id(one.envelope): one.envelope for one in nodes}.values():
        assert envelope is not None and envelope.data["nodes"] == before.data["nodes"], "instances were moved"
    return taken_s


async def settle(fleet: Fleet) -> None:
    """Wait until all nodes have reported the newest schedule, and no round has run for a while."""
    rounds = None
    async with asyncio.timeout(children.PATIENCE_S):
        while True:
            status = await asyncio.to_thread(get, VERWALTER_PORT, "/v1/status")
            if status["scheduler"]["rounds"] == rounds:
                return
            is_reported = all(node.reported == status["schedule_id"] for node in fleet.nodes.values())
            rounds = status["scheduler"]["rounds"] if is_reported else None
            await asyncio.sleep(0.2 + is_reported * 4 * status["scheduler"]["last_ms"] / 1000)


async def until(condition: Callable[[], T], what: str) -> T:
    return await asyncio.to_thread(children.wait_until, condition, what, every_s=0.2)


async def median_s(work: Callable[[], None], repeats: int) -> float:
    return statistics.median([await asyncio.to_thread(seconds, work) for _ in range(repeats)])


def get(port: int, path: str) -> Any:
    client = Client(f"{LEADER}:{port}")
    return client.decoded("GET", path, client.ask("GET", path))


def count_series() -> int:
    try:
        return len(get(CANTAL_PORT, "/api/v1/query?query=node_load1")["data"]["result"])
    except ClientError:  # it is starting
        return 0


def peak_mib(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024
