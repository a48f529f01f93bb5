"""Invariant 6: a recovered node holds what its running containers need, and no more than before the faults."""

import contextlib
import json
import os
import re
import socket
import time
from collections import Counter
from pathlib import Path

from manor.host.kernel import cgroups, mounts
from manor.image_delivery import receiver
from tests.chaos.nodes import DAEMONS
from tests.chaos.observer import read_instances

# How far a figure may exceed the highest of the new nodes: leaders and deliveries need connections and caches,
# and nginx keeps its mount namespace when the ingress is upgraded.
SLACK = {"descriptors": 50, "MiB": 40, "processes": 2, "namespaces": 1}
LINGER_S = 240  # the kernel keeps a namespace and its link while closed TCP sockets in it retransmit
LAYERS = "/run/lithos/layers"
SEARCHED = ("/etc", "/tmp", "/run/lithos", "/run/verwalter", "/var/log", "/var/lib")
TEMPORARY = (".tmp.", "manor-etc-", "verwalter-")


def measure(node):
    """Return the figures that do not depend on where instances are placed, by (owner, unit)."""
    processes = node.processes()
    found = Counter((one.unit, "processes") for one in processes if one.unit.removesuffix(".service") in DAEMONS)
    for name in DAEMONS:
        daemon = node.daemon(name)
        found[name, "MiB"] = round(daemon.rss_mib)
        found[name, "descriptors"] = _count_descriptors(node, daemon)
    points = [one.target for one in mounts.read_mounts(node.pid)]
    found["lithos", "cached layers"] = sum(point.startswith(LAYERS) for point in points)
    found["the node", "mounts"] = sum(
        not point.startswith(("/run/user", "/run/credentials", LAYERS)) for point in points
    )
    found["the node", "rules"] = sum(
        "rule" in one for one in json.loads(node.run("nft", "-j", "list", "ruleset"))["nftables"]
    )
    held, served = set(), set()
    for one in processes:
        with contextlib.suppress(OSError):  # it has exited
            if ":" in one.unit:  # the name server holds the network namespaces of running containers
                served.add(os.readlink(f"/proc/{one.pid}/ns/net"))
            else:
                links = [*Path(f"/proc/{one.pid}/ns").iterdir(), *Path(f"/proc/{one.pid}/fd").iterdir()]
                held.update(name for name in map(os.readlink, links) if name.startswith(("pid:", "net:", "mnt:")))
    found["the node", "namespaces"] = len(held - served)
    return found


def _count_descriptors(node, daemon):
    """cantal keeps files of each process and cgroup open. They count once their subject is gone."""
    count = 0
    for link in Path(f"/proc/{daemon.pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile
            target = os.readlink(link)
            count += not (target.startswith(("/proc/", "/sys/")) and node.path(target).exists())
    return count


def baseline(bed):
    highest = Counter({("lithos", "cached layers"): 5})  # at most one for each layer of the Compose project
    for node in bed.nodes.values():
        highest |= measure(node)
    return highest


def leaks(run):
    for node in run.bed.nodes.values():
        for (owner, unit), value in measure(node).items():
            if value > run.baseline[owner, unit] + SLACK.get(unit, 0):
                yield f"{node.name}: {owner} has {value} {unit}, {run.baseline[owner, unit]} at the start"
        yield from (f"{node.name}: {text} is left over" for text in _leftovers(run, node))


def _leftovers(run, node):
    processes = node.processes()
    instances = read_instances(node, processes)
    # A command's cgroup is named after the pid of its lithos_cmd.
    jobs = {f"site:cmd.tick.{one.node_pid}.scope" for one in processes if one.name == "lithos_cmd"}
    units = jobs | {one.unit for one in instances}
    yield from (f"process {one.name} in {one.unit}" for one in processes if ":" in one.unit and one.unit not in units)
    for hierarchy in cgroups.layout().hierarchies:
        groups = Path(f"{hierarchy}{node.spec.cgroup}/lithos.slice").glob("*:*")
        yield from (f"cgroup {group.name}" for group in groups if group.name not in units)
    records = [json.loads(path.read_bytes()) for path in node.path("/run/lithos/containers").glob("*.json")]
    if len(records) > len(units):
        yield f"one of the records {[one['id'] for one in records]}"
    routed = {one["address"] for one in records}
    for link in re.findall(r"lr-([0-9a-f]{8})", node.run("ip", "-oneline", "link")):
        if socket.inet_ntoa(bytes.fromhex(link)) not in routed:
            since = run.orphaned_links.setdefault((node.pid, link), time.time())
            if time.time() - since > LINGER_S:
                yield f"the link lr-{link}"
    addresses = set(re.findall(r"10\.215\.\d+\.\d+", node.run("nft", "list", "ruleset")))
    yield from (f"a rule for {address}" for address in addresses - {*routed, "10.215.0.0", "10.215.0.1"})
    yield from (f"file {path}" for top in SEARCHED for path in _temporary_files(node, top))


def _temporary_files(node, directory):
    with contextlib.suppress(OSError):
        for entry in list(os.scandir(node.path(directory))):
            path = f"{directory}/{entry.name}"
            if entry.name.startswith(receiver.UNFINISHED) or directory.endswith(receiver.STAGING):
                if time.time() - entry.stat().st_ctime > 2 * receiver.RESUMABLE_S:  # kept for a repeated upload
                    yield path
            elif entry.name.startswith(TEMPORARY):
                yield path
            elif entry.is_dir(follow_symlinks=False) and not re.match(
                "/var/lib/lithos/containers/.+/(?!.staging$)", path
            ):
                yield from _temporary_files(node, path)
