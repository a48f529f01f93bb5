"""Real daemons on loopback addresses, with a fake cantal each and short timers."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.ports import PORTS
from tests.verwalter.fake_cantal import fake_id, start_process
from tests.waiting import wait_until

DEADLINE_S = 60.0  # generous: the machine may be busy with other tests
# A busy machine may hold up a daemon for seconds: no plot but that of an election depends on who leads then.
PATIENCE = "message-timeout: [6s, 8s], quorum-lost: 30s, overslept: 30s, hosts-fresh: 30s"
SETTINGS = f"election: {{{PATIENCE}}}\n"
ALONE = f"election: {{{PATIENCE}, alone-after: 500ms, start-timeout: [100ms, 200ms]}}\n"
SITE = """
schema: 1
roles:
  site:
    template: site/v1
    sandbox: null
    daemons: {web: {instances: 3, variables: {port: "8080"}}}
"""


def free_block(count: int) -> tuple[list[str], int]:
    """Addresses of 127.0.0.0/8, and a port that is free on all of them, as are the two behind it."""
    pick = random.SystemRandom().randint  # Python schedulers seed the global generator alike in all workers
    while True:
        block, port = f"127.{pick(1, 250)}.{pick(1, 250)}", pick(10_000, PORTS.start - 3)
        addresses = [f"{block}.{place}" for place in range(1, count + 1)]
        with contextlib.ExitStack() as stack:
            try:
                for place in itertools.product(addresses, range(port, port + 3)):
                    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                        stack.enter_context(socket.socket(socket.AF_INET, kind)).bind(place)
            except OSError:
                continue
            return addresses, port


class Cluster:
    """Some daemons that know each other through files the test writes."""

    def __init__(
        self,
        directory: Path,
        names: Sequence[str],
        settings: str = SETTINGS,
        flags: Sequence[str] = (),
        roles: str = SITE,
    ) -> None:
        self.directory = directory
        self.names = list(names)
        addresses, self.port = free_block(len(names))
        self.address = dict(zip(names, addresses, strict=True))
        self.flags = list(flags)
        self.settings = settings
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.cantal: subprocess.Popen[bytes] | None = None
        for name in names:
            self.write(name, "scheduler/v1/roles.yaml", roles)
            self.write(name, "runtime/site/v1.yaml", "daemons: {web: {image: site.1, config: /config/web.yaml}}\n")
            self.write(name, "templates/site/v1/site.txt.j2", "{{ daemons | to_json }}\n")
            target = self.directory / name / "rendered.txt"
            self.write(
                name,
                "templates/site/v1/site.render.yaml",
                f"templates: {{site: site.txt.j2}}\ncommands:\n"
                f"- !Copy {{src: '{{{{ files.site }}}}', dest: {target}}}\n",
            )
            self.write(name, "verwalter.yaml", settings)

    def write(self, name: str, file: str, text: str) -> Path:
        """A file of its configuration, which never sees half of it."""
        path, made = self.directory / name / "etc" / file, self.directory / name / "written"
        path.parent.mkdir(parents=True, exist_ok=True)
        made.write_text(text)
        return made.rename(path)

    def states(self, name: str, states: dict[str, Any]) -> None:
        """What this node's cantal says of others from now on."""
        path = self.directory / name / "states.json"
        path.with_suffix(".new").write_text(json.dumps(states))
        path.with_suffix(".new").rename(path)

    def id(self, name: str) -> str:
        return fake_id(1 + self.names.index(name))

    def start(self, *names: str, flags: Sequence[str] = ()) -> None:
        if self.cantal is None:
            self.cantal = self._start_cantal()
        for name in names or self.names:
            own = self.directory / name
            options = {
                "--config-dir": own / "etc",
                "--storage-dir": own / "var",
                "--log-dir": own / "log",
                "--host": self.address[name],
                "--port": self.port,
                "--hostname": name,
                "--name": name,
                "--override-machine-id": self.id(name),
                "--cantal-url": f"http://{self.address[name]}:{self.port + 1}",
                "--key-file": self.directory / "cluster.key",
                "--tokens-file": self.directory / "tokens.yaml",
                "--log-level": "info",
            }
            words = [str(word) for pair in options.items() for word in pair]
            with (own / "daemon.txt").open("ab") as output:
                self.processes[name] = subprocess.Popen(
                    [sys.executable, "-m", "manor.verwalter.daemon", *words, *self.flags, *flags], stderr=output
                )

    def _start_cantal(self) -> subprocess.Popen[bytes]:
        """One process that answers for all nodes, each on the next port of its address."""
        addresses = {name: self.address[name] for name in self.names}
        listeners = {self.address[name]: self.directory / name / "states.json" for name in self.names}
        return start_process(addresses, listeners, self.port + 1)

    def signal(self, name: str, number: int) -> None:
        os.kill(self.processes[name].pid, number)

    def kill(self, name: str) -> None:
        daemon = self.processes.pop(name)
        daemon.kill()
        daemon.wait()

    def ask(self, name: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        """Status and document; status 0 where nobody answers."""
        data = None if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        if data is not None:
            headers = {"Content-Type": "application/json", **headers}
        headers = {key: value for key, value in headers.items() if value}
        request = urllib.request.Request(
            f"http://{self.address[name]}:{self.port}/v1/{path}", data, {"Accept": "application/json", **headers}
        )
        try:
            with _NO_REDIRECT.open(request, timeout=DEADLINE_S) as response:
                return response.status, _document(response.read())
        except urllib.error.HTTPError as error:
            return error.code, _document(error.read())
        except OSError:
            return 0, None

    def status(self, name: str) -> dict[str, Any]:
        return self.ask(name, "status")[1] or {}

    def leaders(self) -> list[str]:
        return [name for name in self.processes if (self.ask(name, "election")[1] or {}).get("state") == "Leader"]

    def wait_leader(self, among: Sequence[str] = (), deadline_s: float = DEADLINE_S) -> str:
        """One leader whom all of them name."""

        def agreed() -> str | None:
            names = {(self.status(name).get("leader") or {}).get("hostname") for name in among or list(self.processes)}
            return names.pop() if len(names) == 1 and None not in names else None

        return str(wait_until(agreed, "one leader", deadline_s))

    def wait_stable(self) -> str:
        """One schedule everywhere; its hash."""

        def equal() -> str | None:
            states = [self.status(name) for name in self.processes]
            ids = {state.get("schedule_id") for state in states}
            ok = all(state.get("schedule_status") == "ok" for state in states)
            return ids.pop() if len(ids) == 1 and ok else None

        return str(wait_until(equal, "one schedule everywhere"))

    def log(self, name: str) -> str:
        return (self.directory / name / "daemon.txt").read_text()

    def close(self) -> None:
        for child in (*self.processes.values(), *filter(None, [self.cantal])):
            with contextlib.suppress(ProcessLookupError):
                child.send_signal(signal.SIGCONT)
                child.kill()
            child.wait()


def with_sandbox(cluster: Cluster) -> None:
    """Every node has the sandbox `site`, but runs no lithos."""
    for name in cluster.names:
        place = cluster.directory / name
        (place / "lithos/sandboxes").mkdir(parents=True)
        (place / "lithos/master.yaml").write_text(f"runtime-dir: {place}/run\n")
        (place / "lithos/sandboxes/site.yaml").write_text(f"image-dir: {place}/images\nallow-users: [1000]\n")
        more = f"lithos: {{master: {place}/lithos/master.yaml}}\ndelivery: {{port: {cluster.port + 2}}}\n"
        cluster.write(name, "verwalter.yaml", cluster.settings + more)
        cluster.write(name, "scheduler/v1/roles.yaml", SITE.replace("sandbox: null", "sandbox: site"))


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_arguments: Any) -> None:
        return None


_NO_REDIRECT = urllib.request.build_opener(_NoRedirect, urllib.request.ProxyHandler({}))


def _document(text: bytes) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text.decode()


@contextlib.contextmanager
def running_cluster(directory: Path, *names: str, **options: Any) -> Iterator[Cluster]:
    cluster = Cluster(directory, names, **options)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()
        for name in names:
            print(f"--- {name}\n{cluster.log(name)[-3000:]}")
