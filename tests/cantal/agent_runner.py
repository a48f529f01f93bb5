"""Run real agents in tests, each with a free port and its own machine id."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from manor.host.kernel.namespaces import in_network_namespace
from tests.ports import free_port
from tests.waiting import wait_until

AGENT = str(Path(sys.executable).with_name("cantal-agent"))
DEADLINE_S = 120.0
ANSWER_WITHIN_S = 60.0
INTERVAL_S = 1.0  # a series counts as lost after five: on a busy machine that must not be too soon
# A test's agent otherwise skips /sys: scanning the cgroups of all other tests would take most of its CPU time.
WITH_CONTAINERS = "--sys-root=/sys"
BEHIND = """
import sys, time
right = time.time
time.time = lambda: right() - {0}
time.time_ns = lambda: int(time.time() * 1e9)
from manor.cantal.agent import main
sys.exit(main())
"""


class Agent:
    """One cantal-agent process."""

    def __init__(
        self,
        directory: Path,
        number: int,
        *flags: str,
        host: str = "127.0.0.1",
        port: int | None = None,
        namespace: str | None = None,
        flags_of_tests: bool = True,
        behind_s: float = 0.0,
    ) -> None:
        """`namespace`: path of the network namespace it runs in and is asked in; `behind_s`: how wrong its clock is."""
        self.host = host
        self.port = port or free_port()
        self.id = f"{number:032x}"
        self.directory = directory
        self.log = directory / f"agent-{number}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self._namespace = namespace
        (directory / "config").mkdir(exist_ok=True)
        program = [AGENT] if not behind_s else [sys.executable, "-c", BEHIND.format(behind_s)]
        self._command = [*(("nsenter", f"--net={namespace}") if namespace else ()), *program]
        own = [
            "--host",
            host,
            "--port",
            str(self.port),
            "--override-machine-id",
            self.id,
            "--node-name",
            f"node-{number}",
            "--config-dir",
            str(directory / "config"),
            f"--sys-root={directory}/no-sys",
            f"--receivers-file={directory}/receivers.json",
            f"--verwalter-url={self.address}",  # never this machine's verwalter
            "--interval",
            str(round(INTERVAL_S * 1000)),
        ]
        self._command += [*(own if flags_of_tests else ()), *flags]  # the later flag wins

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def start(self) -> Agent:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log)
        wait_until(self.answers, what=f"agent {self.id} answers; its log: {self.log}", tolerate=OSError)
        return self

    def answers(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, f"the agent ended: {self.log.read_text()}"
        return bool(self.get("/v1/status")["ticks"])

    def get(self, path: str) -> Any:
        return json.loads(self.raw(path))

    def raw(
        self, path: str, body: Any = None, headers: dict[str, str] | None = None, method: str | None = None
    ) -> bytes:
        data = None if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        request = urllib.request.Request(
            f"http://{self.address}{path}", data=data, headers=headers or {}, method=method
        )

        def ask() -> bytes:
            with urllib.request.urlopen(request, timeout=ANSWER_WITHIN_S) as answer:
                return bytes(answer.read())

        return ask() if self._namespace is None else in_network_namespace(self._namespace, ask)

    def post(self, path: str, body: Any) -> Any:
        return json.loads(self.raw(path, body))

    def delete(self, path: str) -> Any:
        return json.loads(self.raw(path, method="DELETE"))

    def refusal(self, path: str, body: Any) -> tuple[int, dict[str, Any]]:
        """The status and document of a POST that must fail."""
        try:
            answer = self.raw(path, body)
        except urllib.error.HTTPError as error:
            return error.code, json.loads(error.read())
        raise AssertionError(f"accepted: {answer!r}")

    def peers(self) -> dict[str, dict[str, Any]]:
        return {peer["id"]: peer for peer in self.get("/v1/peers")["peers"]}

    def prometheus(self, path: str, **arguments: Any) -> Any:
        """`data` of Prometheus's API."""
        return self.get(f"/api/v1/{path}?{urllib.parse.urlencode(arguments, doseq=True)}")["data"]

    def values(self, promql: str, **arguments: Any) -> dict[str, float]:
        """An instant query: the labels without name and job, as text -> value."""
        found = self.prometheus("query", query=promql, **arguments)["result"]
        hidden = ("__name__", "job")
        return {
            ",".join(f"{n}={t}" for n, t in one["metric"].items() if n not in hidden): float(one["value"][1])
            for one in found
        }

    def state_of(self, other: Agent) -> str | None:
        peer = self.peers().get(other.id)
        return peer["state"] if peer is not None else None

    def sees_alive(self, others: Sequence[Agent]) -> bool:
        peers = self.peers()
        return all(other is self or peers.get(other.id, {}).get("state") == "alive" for other in others)

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Without warning."""
        self.signal(signal.SIGKILL)
        assert self.process is not None
        self.process.wait()

    def stop(self) -> int:
        """Cleanly; its exit status."""
        self.signal(signal.SIGTERM)
        assert self.process is not None
        return self.process.wait(DEADLINE_S)


@contextlib.contextmanager
def own_network_namespace() -> Iterator[str]:
    """The path of a network namespace with nothing but a loopback interface."""
    command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo ready && exec sleep infinity"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"ready\n"
        try:
            yield f"/proc/{holder.pid}/ns/net"
        finally:
            holder.kill()


@contextlib.contextmanager
def running(*agents: Agent) -> Iterator[list[Agent]]:
    """Start them, and leave none behind."""
    try:
        yield [agent.start() for agent in agents]
    finally:
        for agent in agents:
            if agent.process is not None and agent.process.poll() is None:
                agent.process.kill()
                agent.process.wait()


def introduce(agents: Sequence[Agent]) -> None:
    """Each is told of the first."""
    for agent in agents[1:]:
        agent.post("/v1/join", {"address": agents[0].address})
