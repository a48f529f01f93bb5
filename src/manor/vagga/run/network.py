"""The rootless private network of a `!Supervise`, with simulated network partitions.

Connectivity is one nftables table on the bridge of `bridge.py`, replaced atomically, so a partition also affects open
connections. Bridge commands send requests through a FIFO that only they can see, which needs only a shell.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.host.container.launch import INIT, LaunchOptions
from manor.host.container.plan import Plan
from manor.host.kernel.files import remove_tree
from manor.host.shell import shell_script
from manor.vagga.errors import PreparationError
from manor.vagga.id_ranges import Maps
from manor.vagga.project.config import Command
from manor.vagga.run.bridge import Bridge, Forward, port_name, with_bridge
from manor.vagga.run.invocation import listen

NFT: Final = "/usr/sbin/nft"
NFT_TIMEOUT_S: Final = 30.0
BLOCK_BYTES: Final = 65536
ANSWERS_BYTES: Final = 1 << 20  # more than a pipe holds
TOOLS: Final = "/run/vagga"  # in bridge commands
OWN_HOST: Final = "127.0.0.1 localhost\n"
SCRIPT: Final = "#!/bin/sh" + shell_script("vagga_network")

Pairs = set[tuple[str, str]]


class NetworkUsageError(ValueError):
    """Wrong usage of `vagga _network`."""


def connections(nodes: Sequence[str], words: Sequence[str]) -> Pairs:
    """Which nodes reach each other after `vagga _network WORDS`. LookupError for an unknown node."""
    action, names = (words[0], words[1:]) if words else ("", ())
    clusters = [list(group) for is_mark, group in itertools.groupby(names, lambda name: name == "--") if not is_mark]
    for name in itertools.chain(*clusters):
        if name not in nodes:
            raise LookupError(f"there is no node `{name}`; known: {', '.join(nodes)}")
    if action == "fullmesh" and not names:
        clusters = [list(nodes)]
    elif action == "isolate" and names and "--" not in names:
        clusters = [[name for name in nodes if name not in names]]
    elif action == "disjoint" and clusters:
        if sorted(itertools.chain(*clusters)) != sorted(nodes):
            raise NetworkUsageError("`disjoint` names each node exactly once; use `split` for anything else")
    elif not (action == "split" and clusters):
        raise NetworkUsageError(
            "usage: vagga _network fullmesh | isolate NODE… | disjoint A B -- C D … | split A B -- B C … | status"
        )
    return {(a, b) for cluster in clusters for a in cluster for b in cluster if a != b}


def ruleset(ports: Mapping[str, str], allowed: Pairs) -> str:
    """Return nftables rules that forward only between the allowed pairs. `ports` maps nodes to bridge ports."""
    pairs = ", ".join(f'"{ports[a]}" . "{ports[b]}"' for a, b in sorted(allowed))
    accept = f"meta iifname . meta oifname {{ {pairs} }} accept" if pairs else ""
    chain = f"chain forward {{\n type filter hook forward priority 0; policy drop;\n {accept}\n }}"
    return f"table bridge vagga {{ }}\ndelete table bridge vagga\ntable bridge vagga {{\n {chain}\n}}\n"


@dataclass(slots=True)
class Network:
    """A running network.

    Attributes:
        user, bridge, nodes: namespace descriptors.
        question, answer: the FIFOs for requests from bridge commands and for responses.
    """

    user: int
    bridge: int
    nodes: dict[str, int]
    directory: Path
    hosts: str
    question: int = -1
    answer: int = -1
    _allowed: Pairs = field(default_factory=set)

    def open(self) -> None:
        """Create the files for bridge commands, and connect all nodes."""
        (self.directory / "bin").mkdir()
        (self.directory / "hosts").write_text(self.hosts)
        (self.directory / "hosts").chmod(0o644)
        (self.directory / "bin/vagga").write_text(SCRIPT)
        (self.directory / "bin/vagga").chmod(0o755)
        for name in ("question", "answer"):
            os.mkfifo(self.directory / name)
            setattr(self, name, os.open(self.directory / name, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC))
        self._apply(connections(list(self.nodes), ["fullmesh"]))

    def surroundings(self, name: str, plan: Plan, around: LaunchOptions, hostname: str) -> None:
        """Attach a container to its node's namespace, or to the bridge's."""
        around.ids, around.joins = None, self.user
        around.network = self.nodes.get(name, self.bridge)
        hosts = ("read-only", (str(self.directory), "hosts"), "/etc/hosts", 0, 0)
        plan["mounts"] = [hosts if mount[2] == "/etc/hosts" else mount for mount in plan["mounts"]]  # type: ignore[misc]
        plan["namespaces"] = ("uts",)
        plan["hostname"] = hostname
        if name not in self.nodes:
            plan["mounts"] = [*plan["mounts"], ("writable", (str(self.directory), ""), TOOLS, 0, 0)]
            words = [
                f"PATH={TOOLS}/bin:{word[5:]}" if word.startswith("PATH=") else word for word in plan["environment"]
            ]
            plan["environment"] = words

    def obey(self) -> None:
        """Handle pending requests from bridge commands."""
        for line in os.read(self.question, BLOCK_BYTES).decode(errors="replace").splitlines():
            words, nodes = line.split(), list(self.nodes)
            try:
                if words != ["status"]:
                    self._apply(connections(nodes, words))
                said = [f"{a}: {' '.join(b for b in nodes if (a, b) in self._allowed) or '-'}" for a in nodes]
                status, said = 0, said if words == ["status"] else []
            except NetworkUsageError as error:
                status, said = 2, [f"vagga: {error}"]
            except LookupError as error:
                status, said = 1, [f"vagga: {error.args[0]}"]
            except (ManorError, OSError, subprocess.SubprocessError) as error:  # the children keep running
                status, said = 1, f"vagga: {error}".splitlines()
            answer = "\n".join([f"{status} {len(said)}", *said, ""]).encode()
            try:
                os.write(self.answer, answer)
            except BlockingIOError:  # the FIFO is full of unread responses
                os.read(self.answer, ANSWERS_BYTES)
                os.write(self.answer, answer)

    def _apply(self, allowed: Pairs) -> None:
        ports = {name: port_name(number) for number, name in enumerate(self.nodes)}
        result = subprocess.run(
            [INIT, "--before", "--join", str(self.user), "--network", str(self.bridge), "--", NFT, "-f", "-"],
            input=ruleset(ports, allowed).encode(),
            capture_output=True,
            pass_fds=(self.user, self.bridge),
            timeout=NFT_TIMEOUT_S,
            check=False,
        )
        if result.returncode != 0:
            said = result.stderr.decode(errors="replace").strip()
            raise PreparationError(
                f"nftables refuses the rules of the bridge: {said}; is the package `nftables` installed?"
            )
        self._allowed = allowed


def with_network(maps: Maps, children: Mapping[str, Command], run: Callable[[Network], int]) -> int:
    """Create the network for the children that have an address, call `run`, and tear it down."""
    nodes = {name: child.network for name, child in children.items() if child.network is not None}
    ports = [
        Forward(listen(str(out)), name, inner) for name, node in nodes.items() for out, inner in node.ports.items()
    ]
    hosts = OWN_HOST + "".join(f"{node.ip} {node.hostname or name}\n" for name, node in nodes.items())
    directory = Path(tempfile.mkdtemp(prefix="vagga-network-"))

    def run_on(bridge: Bridge) -> int:
        network = Network(bridge.user, bridge.network, bridge.nodes, directory, hosts)
        network.open()
        try:
            return run(network)
        finally:
            os.close(network.question)
            os.close(network.answer)

    try:
        return with_bridge(maps, {name: node.ip for name, node in nodes.items()}, ports, run_on)
    finally:
        remove_tree(directory)
        for port in ports:
            os.close(port.listener)
