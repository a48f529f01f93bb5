"""Deploy and inspect the Django example on a demo cluster, with the commands that a user would run."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from manor.cantal.query_client import PeersAnswer
from manor.cli.demo import load_generator
from manor.cli.demo.cluster import Cluster
from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.queries import fetch_role
from manor.deploy.packaging import deb
from manor.deploy.packaging.sources import GENERATED, SHARE, walk
from manor.deploy.provision.clusters import SSH_VARIABLE, home
from manor.host.kernel.files import remove_tree
from manor.http.client import Client
from manor.model.actions import Action
from manor.model.responses import RoleInfo, Status

EXAMPLE: Final = SHARE / "examples/django"
COMMANDS: Final = Path(sys.executable).parent
NAME: Final = "demo"  # what `manor --cluster` calls it
DATABASE_NODE: Final = "node1"
SECRETS: Final = ("deploy/secrets", "database/secrets")
COMMAND_TIMEOUT_S: Final = 1800.0
ANSWER_WITHIN_S: Final = 180.0
LAST_LINES: Final = 12  # of a command that failed
Report = Callable[[str], None]


class StepFailed(ManorError):
    """A command or scheduler action failed."""


class NotYet(ManorError):
    """An awaited condition does not hold yet; the message describes the current state."""


class GuestBook:
    """One cluster with the guest book on it."""

    def __init__(self, cluster: Cluster, project: Path, report: Report) -> None:
        self.cluster = cluster
        self.project = project
        self.report = report
        self.kept = project.with_name("keys")  # cached sandbox keys and secrets
        self._running: set[subprocess.Popen[str]] = set()

    # --- user actions ----- -------------------------------------------------------------------------------------

    def copy_project(self) -> None:
        """Refresh the working copy of the example, keeping its build cache."""
        self.project.mkdir(parents=True, exist_ok=True)
        for entry in sorted(EXAMPLE.iterdir()):
            target = self.project / entry.name
            if entry.is_dir() and entry.name != ".vagga":
                remove_tree(target)
                shutil.copytree(entry, target, ignore=shutil.ignore_patterns("__pycache__", ".vagga"))
            elif entry.is_file():
                shutil.copy2(entry, target)
        text = (self.project / "manor.yaml").read_text()
        (self.project / "manor.yaml").write_text(f"cluster: {NAME}\n" + re.sub(r"(?m)^cluster:.*\n", "", text))

    def change(self, version: str) -> None:
        """Edit the site's version. The version `broken` crashes at startup."""
        program = f'"""The release of the site."""\n\nVERSION = "{version}"\n'
        if version == "broken":
            program += 'raise RuntimeError("this release is broken on purpose")\n'
        (self.project / "mysite/version.py").write_text(program)

    def restore_keys(self) -> None:
        """Give a new cluster the cached sandbox keys."""
        keys = home() / "clusters" / NAME / "keys"
        if not keys.exists():
            keys.mkdir(mode=0o700, parents=True)
            for path in self.kept.glob("*.key"):
                shutil.copy2(path, keys)

    def setup(self, *hosts: str) -> None:
        self.restore_keys()
        self.manor("setup", *hosts, "--cluster", NAME, "--etc", str(self.project / "nodes"))

    def write_secrets(self) -> None:
        """Encrypt the secrets for the sandbox keys. Both are cached, so that a second run rebuilds no image."""
        keys = home() / "clusters" / NAME / "keys"
        kept = {path.name: path.read_bytes() for path in self.kept.glob("*.key")}
        complete = all((self.kept / part).is_dir() for part in SECRETS)
        if not complete or {path.name: path.read_bytes() for path in keys.iterdir()} != kept:
            remove_tree(self.kept)
            shutil.copytree(keys, self.kept)
            self.run([str(self.project / "make-secrets"), NAME])
            for part in SECRETS:
                shutil.copytree(self.project / part, self.kept / part)
        for part in SECRETS:
            shutil.copytree(self.kept / part, self.project / part, dirs_exist_ok=True)

    def deploy(self, *words: str) -> str:
        return self.manor("deploy", *words, directory=self.project)

    @contextlib.contextmanager
    def following(self, role: str) -> Iterator[Iterator[str]]:
        """The lines of `manor logs -f`, for at most three minutes."""
        words = ["timeout", "180", str(COMMANDS / "manor"), "logs", "--cluster", NAME, "-f", role]
        with subprocess.Popen(words, env=self.environment, stdout=subprocess.PIPE, text=True) as running:
            assert running.stdout is not None
            try:
                yield iter(running.stdout)
            finally:
                running.terminate()

    def talk(self, words: Sequence[str], prompt: str, text: str, answer: str) -> None:
        """Run a manor command on a terminal, type `text` at `prompt` and wait for `answer`. Raises StepFailed."""
        ours, theirs = pty.openpty()
        said, typed = "", False
        with open(ours, "r+b", buffering=0) as terminal, subprocess.Popen(
            [str(COMMANDS / "manor"), *words], cwd=self.project, env=self.environment,
            stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True,
        ) as running:  # fmt: skip
            os.close(theirs)
            deadline = time.monotonic() + ANSWER_WITHIN_S
            while answer not in said and time.monotonic() < deadline:
                if select.select([terminal], [], [], 1.0)[0]:
                    try:
                        said += terminal.read(4096).decode(errors="replace")
                    except OSError:  # it has ended
                        break
                if prompt in said and not typed:
                    typed = True
                    terminal.write(text.encode())
            running.terminate()
        if answer not in said:
            raise StepFailed(f"manor {' '.join(words)}: has not answered: {' / '.join(said.splitlines()[-3:])}")

    def manor(self, *words: str, directory: Path | None = None) -> str:
        return self.run([str(COMMANDS / "manor"), *words], directory)

    @property
    def environment(self) -> dict[str, str]:
        return build_environment() | {SSH_VARIABLE: " ".join(self.cluster.ssh)}

    def run(self, words: Sequence[str], directory: Path | None = None) -> str:
        """Run a local command, report its output line by line, and return it. Raises StepFailed."""
        with subprocess.Popen(
            words,
            cwd=directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as running:
            said: list[str] = []
            assert running.stdout is not None
            self._running.add(running)
            for line in running.stdout:
                if line.strip():
                    said.append(line.rstrip())
                    self.report(said[-1])
            status = running.wait(COMMAND_TIMEOUT_S)
            self._running.discard(running)
        if status != 0:
            command, last = " ".join([Path(words[0]).name, *words[1:2]]), " / ".join(said[-LAST_LINES:])
            raise StepFailed(f"{command}: exit status {status}: {last}")
        return "\n".join(said)

    def stop_commands(self) -> None:
        for running in tuple(self._running):
            running.terminate()

    # --- inspection -- ------------------------------------------------------------------------------------------

    @property
    def token(self) -> str | None:
        path = home() / "clusters" / NAME / "token"
        return path.read_text().strip() if path.exists() else None

    def verwalter(self, name: str) -> Client:
        return self.cluster.agent(name, VERWALTER_PORT, self.token)

    def cantal(self, name: str) -> Client:
        return self.cluster.agent(name, CANTAL_PORT, self.token)

    def living(self) -> list[str]:
        return [name for name in self.cluster.names if self.cluster.is_alive(name)]

    def leader(self, among: Sequence[str] | None = None) -> str:
        """Return the leader that all the given nodes agree on."""
        return self.election(among)[0]

    def election(self, among: Sequence[str] | None = None) -> tuple[str, int]:
        """Return the agreed leader and its epoch, which tells a re-election of the same node apart."""
        found = set()
        for name in among or self.living():
            status = self.verwalter(name).get("/v1/status", Status)
            if status.leader is None:
                raise NotYet(f"{name} knows no leader")
            found.add((status.leader.hostname, status.epoch))
        if len(found) != 1:
            raise NotYet(f"several leaders: {', '.join(f'{name} in epoch {epoch}' for name, epoch in sorted(found))}")
        return found.pop()

    def elected_after(self, old: tuple[str, int], among: Sequence[str]) -> str:
        new = self.election(among)
        if new == old:
            raise NotYet(f"{old[0]} is still considered the leader")
        return new[0]

    def apply(self, action: Action) -> None:
        """Send an action to the scheduler. Raises StepFailed if it is refused."""
        agent = self.cluster.agent(self.living()[0], VERWALTER_PORT, self.token)
        result = Connection(agent).submit(action)
        if result is None or not result.ok:
            raise StepFailed(f"action {action.to_document()}: {result}")

    def role_info(self, name: str, on: str | None = None) -> RoleInfo:
        return fetch_role(self.verwalter(on or self.living()[0]), name)

    def instances(self, nodes: Sequence[str] | None = None) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield (node, instance) from each node's lithos status.json."""
        for name in nodes or self.living():
            document = json.loads(self.cluster.file(name, "/run/lithos/status.json").read_bytes())
            for instance in document["instances"]:
                yield name, instance

    def is_whole(self, role: str, nodes: Sequence[str] | None = None) -> bool:
        """Check that these nodes have as many ready instances of a role as the scheduler wants."""
        wanted = self.role_info(role).wanted
        return 0 < wanted <= len(self.ready(role, nodes))

    def ready(self, sandbox: str, nodes: Sequence[str] | None = None) -> list[str]:
        return [
            f"{node} {instance['name']}"
            for node, instance in self.instances(nodes)
            if instance["name"].startswith(f"{sandbox}/") and instance["state"] == "ready"
        ]

    def sees(self, other: str, on: str) -> bool:
        """Check that cantal on node `on` considers `other` available."""
        peers = self.cantal(on).get("/v1/peers", PeersAnswer).peers
        return any(peer.available for peer in peers if peer.hostname == other)

    def site_answers(self, nodes: Sequence[str]) -> bool:
        for name in nodes:
            load_generator.read_book(self.cluster.address(name))
        return True


def copy_example(directory: Path) -> None:
    """Copy the example project into a new or empty directory."""
    if directory.exists() and any(directory.iterdir()):
        raise ManorError(f"{directory}: not empty; choose a new directory")
    for path in walk(EXAMPLE, GENERATED):
        target = directory / path.relative_to(EXAMPLE)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)


def build_package() -> None:
    """Build the package that `manor setup` installs, unless it is up to date."""
    deb.build_package()


def forget() -> None:
    """Delete the saved keys and hosts of the demo cluster."""
    remove_tree(home() / "clusters" / NAME)


def build_environment() -> dict[str, str]:
    """Return the environment for commands. Image builds get SSL_CERT_FILE, for networks that intercept TLS."""
    environment = dict(os.environ)
    if bundle := environment.get("SSL_CERT_FILE"):
        environment.setdefault("VAGGA_SETTINGS", json.dumps({"ca-bundle": bundle}))
    return environment
