"""The clusters that this computer looks after: what `manor setup` keeps of each, and the ways to their nodes.

~/.config/manor/clusters/NAME/      for its owner only
    cluster.yaml                    hosts, and how `ssh` reaches them
    cluster.key  tokens.yaml  token the cluster's key and tokens, and the token of this computer
    keys/SANDBOX.key                what decrypts the secrets of a sandbox
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.config.errors import ManorError
from manor.http.client import Client, ClientError, NoConnection, Refused
from manor.kernel.files import write_whole
from manor.ports import CANTAL_PORT as CANTAL_PORT
from manor.ports import VERWALTER_PORT as VERWALTER_PORT
from manor.trust.requests import sign_as_this_machine
from manor.verwalter.ctl.session import read_token

DEFAULT: Final = "default"
SSH_VARIABLE: Final = "MANOR_SSH_COMMAND"
COMMAND_TIMEOUT_S: Final = 600.0
LED_AGAIN_WITHIN_S: Final = 60.0
ASK_AGAIN_S: Final = 0.5
QUICK_S: Final = 5.0  # a node that is off must not delay what the others can answer
BACK_WITHIN_S: Final = 60.0
LAST_WORDS_MAX: Final = 300
NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")  # as both daemons take it, and no way out of a directory
THIS_MACHINE: Final = "this machine"  # in place of a login: no `ssh` is needed


class NoCluster(ManorError):
    """no cluster `shop` is kept here; `manor setup HOST... --cluster shop` makes one"""

    exit_status = 2


class RemoteFailed(ManorError):
    """root@10.0.0.1: apt-get install: exit status 100: E: ..."""


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """One machine. `login` is what `ssh` is told: an alias, HOST or USER@HOST."""

    login: str
    name: str  # its host name, which is its key in schedules
    address: str  # at which the other nodes reach it
    options: dict[str, str] = {}  # file in /etc/default -> the OPTIONS that setup wrote there


class ClusterFile(msgspec.Struct, kw_only=True):
    """cluster.yaml"""

    hosts: tuple[Host, ...] = ()
    ssh: str = "ssh"
    etc: str | None = None  # the directory of `--etc`, absolute


@dataclass(frozen=True, slots=True)
class Cluster:
    """One cluster as this computer knows it."""

    name: str
    directory: Path
    file: ClusterFile

    @classmethod
    def of_host(cls, login: str) -> Cluster:
        """Not kept here: one host of it is known, by what `ssh` calls it, or as THIS_MACHINE."""
        host = Host(login=login, name=login.partition("@")[2] or login, address="")
        return cls(login, Path("/nonexistent"), ClusterFile(hosts=(host,), ssh=os.environ.get(SSH_VARIABLE, "ssh")))

    @classmethod
    def open(cls, name: str, *, create: bool = False) -> Cluster:
        if create and not NAME.fullmatch(name):
            raise ManorError(
                f"`{name}` is no name of a cluster; letters, digits, `_`, `.`, `-`, at most 64, would be right"
            )
        directory = home() / "clusters" / name
        try:
            text = (directory / "cluster.yaml").read_bytes()
        except FileNotFoundError:
            if not create:
                raise NoCluster(
                    f"no cluster `{name}` is kept here; `manor setup HOST... --cluster {name}` makes one"
                ) from None
            return cls(name, directory, ClusterFile(ssh=os.environ.get(SSH_VARIABLE, "ssh")))
        try:
            return cls(name, directory, msgspec.yaml.decode(text, type=ClusterFile))
        except msgspec.MsgspecError as error:
            raise ManorError(f"{directory / 'cluster.yaml'}:1:1: {error}; `manor setup` writes it anew") from error

    def save(self) -> None:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(self.directory / "cluster.yaml", msgspec.yaml.encode(self.file), mode=0o600, durable=True)

    def secret(self, name: str, make: Any) -> str:
        """A private text of this cluster, made when it is first wanted."""
        path = self.directory / name
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_whole(path, make().encode(), mode=0o600, durable=True)
        return path.read_text()

    @property
    def token(self) -> str | None:
        """Of a cluster that is not kept here: the user's own."""
        path = self.directory / "token"
        return path.read_text().strip() if path.exists() else read_token(None)

    def remote(self, host: Host | str) -> Remote:
        return Remote(host if isinstance(host, str) else host.login, shlex.split(self.file.ssh))

    def agent(self, host: Host, port: int = VERWALTER_PORT, *, answer_within_s: float = 30.0) -> Client:
        """verwalter or cantal of one node, through `ssh`."""
        if host.login == THIS_MACHINE:
            signer = None if self.token else sign_as_this_machine()
            return Client(f"127.0.0.1:{port}", self.token, signer, port, answer_within_s)
        return Client(
            f"127.0.0.1:{port}",
            token=self.token,
            default_port=port,
            answer_within_s=answer_within_s,
            through=host.login,
            ssh=tuple(shlex.split(self.file.ssh)),
        )

    def any_agent(self, port: int = VERWALTER_PORT) -> Client:
        """The first node that answers: any of them answers for all. Only if none is quick they are waited for."""
        failures: list[str] = []
        for is_quick in (True, False) if len(self.file.hosts) > 1 else (False,):
            failures.clear()
            for host in self.file.hosts:
                client = self.agent(host, port)
                try:
                    (replace(client, answer_within_s=QUICK_S) if is_quick else client).get("/v1/health")
                except NoConnection as error:
                    failures.append(f"{host.login}: {error}")
                    continue
                except ClientError:
                    pass  # it answers, whatever it says
                return client
        raise NoConnection(f"no node of cluster `{self.name}` answers: {'; '.join(failures) or 'it has none'}")

    def another_agent(self) -> Client:
        """When the one that was asked is gone. All may be restarting: they have a minute."""
        deadline = time.monotonic() + BACK_WITHIN_S
        while True:
            try:
                return self.any_agent()
            except NoConnection:
                if time.monotonic() > deadline:
                    raise
            time.sleep(ASK_AGAIN_S)


def home() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "manor"


def kept() -> Iterator[str]:
    """The names of the clusters that are kept here."""
    for path in sorted((home() / "clusters").glob("*/cluster.yaml")):
        yield path.parent.name


def act(agent: Client, **action: Any) -> dict[str, Any]:
    """What the scheduler answers to an action. It is sent again while nobody leads, and when a leader has lost it."""
    deadline = time.monotonic() + LED_AGAIN_WITHIN_S
    while True:
        try:
            return agent.send("POST", "/v1/action", action) or {}
        except Refused as error:
            if error.status != 503 or time.monotonic() > deadline:
                raise
        time.sleep(ASK_AGAIN_S)


def as_root(words: str) -> str:
    """A command line for a remote shell, whoever logs in there."""
    return f'if [ "$(id -u)" = 0 ]; then exec {words}; else exec sudo -n {words}; fi'


@dataclass(frozen=True, slots=True)
class Remote:
    """A machine that `ssh` reaches. Everything runs as root there, by `sudo -n` if the login is another."""

    login: str
    ssh: Sequence[str] = ("ssh",)

    def command(self, words: str, *options: str) -> list[str]:
        """What runs a command line as root there. options: of `ssh`."""
        if self.login == THIS_MACHINE:
            return ["sh", "-c", as_root(words)]
        return [*self.ssh, *(options or ("-T",)), "--", self.login, as_root(words)]

    def run(self, script: str, *arguments: str, data: bytes = b"", timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Run a shell script with arguments; its standard output. Raises RemoteFailed with its last words."""
        words = shlex.join(["sh", "-euc", script, "sh", *arguments])
        try:
            done = subprocess.run(self.command(words), input=data, capture_output=True, timeout=timeout_s)
        except subprocess.TimeoutExpired as error:
            raise RemoteFailed(f"{self.login}: no end within {timeout_s:.0f} s") from error
        if done.returncode != 0:
            said = (done.stderr or done.stdout).decode(errors="replace").strip().splitlines() or ["no message"]
            raise RemoteFailed(f"{self.login}: {said[-1][:LAST_WORDS_MAX]} (exit status {done.returncode})")
        return done.stdout.decode(errors="replace")
