"""The pushing side: an image to one node, which the others get it from; then the release to all.

manifest --begin--> which objects are wanted --rsync--> --commit--> --spread--> until all have it --release-->
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import yaml

from manor.delivery import rsync
from manor.delivery.errors import BadUsage, Corrupt, DeliveryError, NameTaken
from manor.delivery.id_mapped import IdMapped, open_id_map
from manor.delivery.manifest import Manifest, build
from manor.delivery.names import check_image_name, check_role_version, check_sandbox_name
from manor.delivery.progress import Display
from manor.delivery.releases import check_metadata
from manor.delivery.source import Source, find_source
from manor.http.client import Client, ClientError, Refused

POLL_S: Final = 0.2
TRIES: Final = 3  # of sending damaged objects again
PARALLEL: Final = 8  # nodes, where each gets it from here
NEVER_S: Final = 5.0  # a node that failed so long has failed

THE_USUAL_WAY: Final = rsync.Way()


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    image: Path
    sandbox: str
    name: str | None = None
    nodes: tuple[str, ...] = ()
    role: str | None = None
    version: str | None = None
    metadata: Path | Mapping[str, Any] | None = None  # a release file, or what is in one
    wait: str = "all"  # or majority, none
    timeout_s: float = 1800.0
    way: rsync.Way = THE_USUAL_WAY
    direct: bool = False
    dry_run: bool = False


def push(options: Options, agent: Client, display: Display) -> int:
    """The exit status: 0, or 1 if some nodes have not got it. Raises ManorError."""
    source = find_source(options.image)
    name = options.name or source.name
    if name is None:
        raise BadUsage("`--name` is needed: this is no image of vagga, which has a name of its own")
    check_sandbox_name(options.sandbox)
    check_image_name(name)
    release = _release(options, name)
    with contextlib.ExitStack() as stack:
        inside = stack.enter_context(open_id_map(source, options.way.remote_shell)) if source.needs_id_map else None
        manifest, set_id = build(source.root) if inside is None else inside.read(source.root)
        if set_id:
            display.say(f"{set_id} files with set-id bits are delivered without them")
        pushing = _Pushing(options, agent, display, source, name, manifest, inside)
        return pushing.run(release)


def _release(options: Options, image: str) -> bytes | None:
    """The metadata with the image filled in where none is named."""
    if options.metadata is None:
        return None
    if options.role is None or options.version is None:
        raise BadUsage("`--metadata` needs `--role` and `--version`")
    check_role_version(options.role, options.version)
    document = read_release(options.metadata, image) if isinstance(options.metadata, Path) else dict(options.metadata)
    return yaml.safe_dump(document, sort_keys=True, allow_unicode=True).encode()


def read_release(file: Path, image: str) -> dict[str, Any]:
    """A release; daemons and commands that name no image have this one. Raises BadUsage, ConfigError."""
    try:
        document = check_metadata(file.read_bytes(), str(file))
    except OSError as error:
        raise BadUsage(f"{file}: {error.strerror}") from error
    for kind in ("daemons", "commands"):
        processes = document.get(kind) or {}
        if not isinstance(processes, dict):
            raise BadUsage(f"{file}:1:1: `{kind}` is no mapping; one such as `web: {{config: …}}` would be right")
        for process in processes.values():
            if isinstance(process, dict):
                process.setdefault("image", image)
    return document


@dataclass(slots=True)
class _Pushing:
    options: Options
    agent: Client
    display: Display
    source: Source
    name: str
    manifest: Manifest
    inside: IdMapped | None

    def run(self, release: bytes | None) -> int:
        options, display = self.options, self.display
        nodes: Mapping[str, Any] = self.agent.get("/v1/nodes")
        targets = self._targets(nodes)
        size = sum(entry.size for entry in self.manifest.objects.values())
        display.say(f"{options.sandbox}/{self.name} ({self.manifest.id[:8]}, {size >> 20} MiB) to {', '.join(targets)}")
        if options.dry_run:
            return 0
        asked = str(self.agent.get("/v1/status")["hostname"])
        first = asked if asked in targets else targets[0]
        by_ssh = options.way.by_ssh  # another command knows the nodes by their names
        self._deliver(first, None if first == asked else first, nodes[first]["address"] if by_ssh else None)
        others = [host for host in targets if host != first]
        missing = self._spread(others, nodes) if others else []
        if missing and options.wait == "all":
            return 1
        if release is not None:
            missing += [host for host in self._publish(release) if host in targets]
        display.done({"image": self.name, "id": self.manifest.id, "nodes": targets, "failed": missing})
        return 1 if missing and options.wait == "all" else 0

    def _targets(self, nodes: Mapping[str, Any]) -> list[str]:
        sandbox = self.options.sandbox
        having = [host for host, one in nodes.items() if sandbox in ((one["report"] or {}).get("sandboxes") or {})]
        for host in self.options.nodes:
            if host not in having:
                raise BadUsage(f"`{host}` has no sandbox `{sandbox}`; {', '.join(having) or 'nobody'} has")
        if not having:
            raise BadUsage(
                f"no node has the sandbox `{self.options.sandbox}`; a file in /etc/lithos/sandboxes makes one"
            )
        if self.options.nodes:
            return list(self.options.nodes)
        off = [host for host in having if nodes[host].get("state") == "dead"]
        for host in off:
            self.display.say(f"{host} is off; it fetches what it needs when it is back")
        return [host for host in having if host not in off]

    # One node.

    def _deliver(self, host: str, through: str | None, address: str | None, agent: Client | None = None) -> None:
        """Raises DeliveryError, ClientError."""
        agent, query = agent or self.agent, "" if through is None else f"?node={quote(through)}"
        what = {"sandbox": self.options.sandbox, "name": self.name}
        for attempt in range(1, TRIES + 1):
            self.display.node(host, "waiting")
            with _worded():
                begun = agent.send(
                    "POST", f"/v1/delivery/begin{query}", {**what, "manifest": self.manifest.text.decode("ascii")}
                )
            if begun["state"] == "have":
                break
            try:
                send(
                    self.source, self.manifest, begun, address or host, self.options.way, self.inside,
                    lambda percent: self.display.node(host, "sending", percent),
                )  # fmt: skip
                self.display.node(host, "verifying")
                with _worded():
                    agent.send("POST", f"/v1/delivery/commit{query}", {**what, "id": self.manifest.id})
                break
            except (Corrupt, rsync.RsyncFailed) as error:
                if attempt == TRIES:
                    self.display.node(host, "failed", error=str(error))
                    raise DeliveryError(f"{host}: {error}") from error
        self.display.node(host, "ready")

    # All others.

    def _spread(self, others: Sequence[str], nodes: Mapping[str, Any]) -> list[str]:
        """Hosts that have not got it."""
        if self.options.direct:
            return self._send_to_each(others, nodes)
        what = {"sandbox": self.options.sandbox, "name": self.name, "id": self.manifest.id}
        try:
            told = self.agent.send("POST", "/v1/delivery/spread", {**what, "nodes": list(others)})
        except Refused as error:
            if error.document.get("code") != "no-key":
                raise
            return self._send_to_each(others, nodes)
        for host, reason in told["failed"].items():
            self.display.node(host, "failed", error=reason)
        return self._follow([host for host in others if host not in told["failed"]], list(told["failed"]))

    def _follow(self, others: Sequence[str], failed: list[str]) -> list[str]:
        left, until = set(others), time.monotonic() + self.options.timeout_s
        if self.options.wait == "none":
            return []
        path = f"/v1/delivery/status/{quote(self.options.sandbox)}/{quote(self.name)}"
        failing: dict[str, float] = {}
        while left and time.monotonic() < until:
            with contextlib.suppress(ClientError):  # a node may restart, a leader change: ask again
                for host, one in self.agent.get(path).items():
                    if host not in left:
                        continue
                    if one["state"] != "failed":
                        failing.pop(host, None)
                    elif time.monotonic() - failing.setdefault(host, time.monotonic()) < NEVER_S:
                        continue
                    percent = None if one["done"] is None else int(100 * one["done"])
                    state = "sending" if one["state"] == "receiving" else one["state"]
                    self.display.node(host, state, percent, one["error"] or "" if state == "failed" else "")
                    if state in ("ready", "failed"):
                        left.discard(host)
                    if state == "failed":
                        failed.append(host)
            if self.options.wait == "majority" and 2 * (1 + len(others) - len(left) - len(failed)) > 1 + len(others):
                return []
            if left:
                time.sleep(POLL_S)
        return [*failed, *sorted(left)]

    def _send_to_each(self, others: Sequence[str], nodes: Mapping[str, Any]) -> list[str]:
        failed = []

        def one(host: str) -> None:
            address = nodes[host]["address"]
            port = self.agent.url.rpartition(":")[2].rstrip("/")
            at = f"[{address}]" if ":" in str(address) else address
            try:
                self._deliver(host, None, address, self.agent.at(f"{at}:{port}"))
            except (DeliveryError, ClientError) as error:
                self.display.node(host, "failed", error=str(error))
                failed.append(host)

        with ThreadPoolExecutor(PARALLEL) as pool:
            list(pool.map(one, others))
        return failed

    def _publish(self, release: bytes) -> list[str]:
        """The release to every node; those that did not take it. Who is off gets it when it is back."""
        role, version = self.options.role, self.options.version
        path = f"/v1/delivery/runtime/{quote(str(role))}/{quote(str(version))}"
        with _worded():
            answers = self.agent.send("PUT", path, release)["nodes"]
        self.display.say(f"{role}/{version}: {sum(text == 'ready' for text in answers.values())} nodes know it")
        for host, text in answers.items():
            if text != "ready":
                self.display.say(f"{host}: {text}")
        return [host for host, text in answers.items() if text != "ready"]


def send(
    source: Source,
    manifest: Manifest,
    begun: Mapping[str, Any],
    address: str,
    way: rsync.Way,
    inside: IdMapped | None,
    on_percent: Callable[[int], None],
) -> None:
    """The wanted objects into the node's staging directory, as flat files: rsync is given links with their names, which
    it follows. Raises RsyncFailed."""
    with tempfile.TemporaryDirectory(prefix="manor-push-") as directory:
        for name in begun["objects"]:
            path = os.path.join(os.fsencode(source.root), manifest.objects[name].path)
            os.symlink(path, os.path.join(os.fsencode(directory), name.encode()))
        words, fds = way.command(Path(directory), address, begun["staging"], begun["user"]), ()
        if inside is not None:
            words = inside.command(way.by_shell(words, inside.remote_shell))
            fds = (inside.namespace,)  # type: ignore[assignment]
        rsync.run(words, on_percent=on_percent, pass_fds=fds)


@contextlib.contextmanager
def _worded() -> Iterator[None]:
    """Refusals as this room's errors."""
    try:
        yield
    except Refused as error:
        if error.status == 409:
            raise NameTaken(str(error)) from error
        if error.status == 422 and "objects" in error.document:
            raise Corrupt(str(error)) from error
        raise
