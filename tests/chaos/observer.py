"""Ground truth: what really runs on the nodes, read through the host's /proc, and what manor logs and reports."""

import contextlib
import json
import re
import select
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

from manor.config.errors import ManorError
from tests.chaos.nodes import DAEMONS, NotApplicable

SAMPLE_EVERY_S = 0.5
PROBLEMS_EVERY_S = 4.0


class Instance(NamedTuple):
    node: str
    boot: int
    name: str  # site/web-a.0
    pid: int  # in the node
    ready: bool
    code: str | None  # which release of the site or of the counter it runs

    @property
    def service(self):
        return re.sub(r"-[ab]\.\d+$", "", self.name)

    @property
    def unit(self):
        return f"{self.name.replace('/', ':')}.scope"


class Sample(NamedTuple):
    at: float
    boots: dict  # of the nodes that are on
    instances: list
    ingress: set  # nodes on which it runs
    cut_links: set
    upstreams: dict  # node -> the nodes that its load balancer tries first

    def hosts(self, service):
        return {one.node for one in self.instances if one.ready and one.service == service}

    def connects(self, one, other):
        return frozenset((one, other)) not in self.cut_links


def read_instances(node, processes):
    """Return the instances of lithos' status file whose main process exists; that file is stale while lithos is."""
    by_pid, found = {one.node_pid: one for one in processes if one.state != "Z"}, []
    with contextlib.suppress(OSError):
        for one in json.loads(node.path("/run/lithos/status.json").read_bytes())["instances"]:
            if process := by_pid.get(one["pid"]):
                code, directory = None, "srv/web" if one["name"].startswith("counter/web") else "config"
                with contextlib.suppress(OSError):
                    code = Path(f"/proc/{process.pid}/root/{directory}/code").read_text()
                ready = one["state"] == "ready" and process.state != "T"
                found.append(Instance(node.name, node.pid, one["name"], one["pid"], ready, code))
    return found


def read_upstreams(node, nodes):
    """Return the nodes that a node's load balancer tries first."""
    try:
        config = node.path("/etc/guestbook/balancer/nginx.conf").read_text()
    except OSError:
        return set()
    addresses = re.findall(r"server ([\d.]+):\d+ max_fails=1 ", config)
    return {one.name for one in nodes if one.address in addresses}


class Observer:
    def __init__(self, bed):
        self.samples = []
        self.reports = []  # (time of the request, node, problems)
        self.jobs = {}  # (node, job id) -> when verwalter started it
        self._bed = bed
        self._copied = {}

    def tasks(self):
        """Return (function, arguments) to run in threads. Each also takes the event that stops it."""
        nodes = self._bed.nodes.values()
        return [(self._watch,), *((task, node) for node in nodes for task in (self._journal, self._poll_problems))]

    def sample(self):
        found = Sample(time.time(), {}, [], set(), self._bed.network.cut_links(), {})
        for node in self._bed.nodes.values():
            with contextlib.suppress(NotApplicable):
                found.boots[node.name], processes = node.pid, node.processes()
                found.instances.extend(read_instances(node, processes))
                found.upstreams[node.name] = read_upstreams(node, self._bed.nodes.values())
                if any(one.unit == "manor-ingress.service" and one.name == "nginx" for one in processes):
                    found.ingress.add(node.name)
        return found

    def between(self, start, end):
        return [one for one in self.samples if start <= one.at <= end]

    def _watch(self, stopped):
        while not stopped.wait(SAMPLE_EVERY_S):
            self.samples.append(self.sample())
            for node in self._bed.nodes.values():
                with contextlib.suppress(NotApplicable, OSError):
                    self._tail(node, "lithos", node.path("/var/log/lithos/master.log"))
                    for path in node.path("/var/log/verwalter/changes").iterdir():
                        self._tail(node, "schedule", path)
                with contextlib.suppress(NotApplicable, OSError):
                    for id, job in json.loads(node.path("/var/lib/verwalter/jobs.json").read_bytes()).items():
                        self.jobs[node.name, id] = job["started"] / 1000

    def _tail(self, node, source, path):
        """Copy new lines at once, because a power loss takes the end of the file."""
        text, key = path.read_bytes().rpartition(b"\n")[0], (node.name, path.name)
        before = self._copied.get(key, text)
        self._copied[key] = text
        if text.startswith(before):
            lines = text[len(before) :].splitlines()
        else:
            known = set(before.splitlines())
            lines = [line for line in text.splitlines() if line not in known]
        for line in filter(None, lines):
            self._bed.timeline.add(f"{node.name} {source}", line.replace(b"\0", b"").decode(errors="replace"))

    def _journal(self, node, stopped):
        """Follow the daemons' journal through every boot."""
        units = [f"--unit={name}" for name in (*DAEMONS, "manor-ingress")]
        since = f"--since=@{int(time.time())}"
        while not stopped.wait(0.3):
            with contextlib.suppress(NotApplicable, OSError):
                if not any(node.path("/run/log/journal").glob("*/system.journal")):
                    continue  # this early in a boot, journalctl would follow nothing for ever
                words = node.enter("journalctl", "--follow", "--no-tail", "--output=short-unix", since, *units)
                with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as journal:
                    self._copy_journal(node, journal, stopped)

    def _copy_journal(self, node, journal, stopped):
        rest = b""
        while not stopped.is_set():
            if select.select([journal.stdout], [], [], 0.5)[0]:
                if not (data := journal.stdout.read1(1 << 16)):
                    return
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    found = re.match(r"([\d.]+) \S+ ([\w-]+)\S* (.*)", line.decode(errors="replace"))
                    if found and found[2] != "sudo" and "while connecting to upstream" not in found[3]:
                        self._bed.timeline.add(f"{node.name} {found[2]}", found[3], float(found[1]))

    def _poll_problems(self, node, stopped):
        while not stopped.wait(PROBLEMS_EVERY_S):
            with contextlib.suppress(ManorError, OSError):
                at = time.time()
                self.reports.append(
                    (at, node.name, self._bed.book.verwalter(node.name).get("/v1/problems")["problems"])
                )
