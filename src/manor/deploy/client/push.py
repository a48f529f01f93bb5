"""Push an image to a cluster, then publish its release.

begin (which objects are missing?) -> upload to one node -> commit -> spread to the others -> publish the release

Every request is idempotent and is retried, so any node may restart at any step.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import quote, urlsplit

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deploy.client.spread import Spread, report_down
from manor.deploy.client.timeouts import FAST_POLL_S, REPORT_ARRIVES_WITHIN_S
from manor.deploy.client.wait import Done, Outcome, Waiting, poll, queried_node, retry
from manor.http.client import Call, Client, ClientError, NoConnection, Refused
from manor.image_delivery import rsync
from manor.image_delivery.batches import Range, count_bytes, read_batch
from manor.image_delivery.id_mapped import IdMapped, open_id_map
from manor.image_delivery.manifest import Manifest, build
from manor.image_delivery.packs import write_packs
from manor.image_delivery.privileges import PRIVILEGES_FILE
from manor.image_delivery.progress import Display, say_detail, say_once
from manor.image_delivery.proof import prove
from manor.image_delivery.releases import Publication, encode_release, read_release
from manor.image_delivery.scratch import remove_abandoned_scratch, scratch_directory
from manor.image_delivery.source import Source, find_source
from manor.image_delivery.times import format_times
from manor.image_delivery.upload import BegunDelivery, object_opener, upload_objects, wanted_ranges
from manor.model.delivery_errors import BadUsage, Corrupt, DeliveryError, NameTaken
from manor.model.path_names import check_image_name, check_role_version, check_sandbox_name, flat
from manor.model.responses import NodeInfo, Status

TRIES: Final = 3  # uploads to one node that make no progress; also nodes tried, if their disks fail
PARALLEL: Final = 8  # nodes contacted at once
S_PER_FILE: Final = 0.002  # allowed for a commit on a slow disk

DEFAULT_TRANSPORT: Final = rsync.RsyncTransport()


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
    way: rsync.RsyncTransport = DEFAULT_TRANSPORT
    direct: bool = False
    dry_run: bool = False
    has_responded: bool = False  # so the address is right, and even the first request waits for a restart
    times: Mapping[bytes, int] | None = None  # of the image's paths, in seconds; None: the time of arrival
    title: str | None = None  # what the user calls the image, if not SANDBOX/NAME


def push(options: Options, agent: Client, display: Display) -> int:
    """Return the exit status: 0, or 1 if a node did not get the image. Raises ManorError."""
    with open_push(options, agent, display) as pushing:
        return pushing.run()


@contextlib.contextmanager
def open_push(options: Options, agent: Client, display: Display) -> Iterator[Push]:
    """Read an image's manifest, and yield what delivers it. Raises ManorError."""
    source = find_source(options.image)
    name = options.name or source.name
    if name is None:
        raise BadUsage("`--name` is needed: only images built by vagga have a default name")
    check_sandbox_name(options.sandbox)
    check_image_name(name)
    release = _release(options, name)
    remove_abandoned_scratch()
    with contextlib.ExitStack() as stack:
        inside = stack.enter_context(open_id_map(source, options.way.remote_shell)) if source.needs_id_map else None
        if inside is None:
            manifest, set_id = build(source.root, uid_map=source.uid_map, gid_map=source.gid_map)
        else:
            manifest, set_id = inside.read()
        if set_id and not os.path.lexists(source.root / PRIVILEGES_FILE):
            say_once(display, f"{name}: {set_id} files with set-id bits are delivered without them")
        yield Push(options, agent, display, source, name, manifest, inside, release)


def _release(options: Options, image: str) -> bytes | None:
    """The metadata with the image filled in where none is named."""
    if options.metadata is None:
        return None
    if options.role is None or options.version is None:
        raise BadUsage("`--metadata` needs `--role` and `--version`")
    check_role_version(options.role, options.version)
    document = read_release(options.metadata, image) if isinstance(options.metadata, Path) else dict(options.metadata)
    return encode_release(document)


T = TypeVar("T")


class _Interrupted(DeliveryError):
    """The connection broke, or the node has discarded the delivery. `begin` tells where to resume."""


@dataclass(slots=True)
class Push:
    """One image's delivery. `run` takes all steps; a caller may instead send the `…_call`s of a small one itself."""

    options: Options
    agent: Client
    display: Display
    source: Source
    name: str
    manifest: Manifest
    inside: IdMapped | None
    release: bytes | None

    def begin_call(self, query: str = "") -> Call:
        return Call(
            "POST", f"/v1/delivery/begin{query}", self._fields | {"manifest": self.manifest.text.decode("ascii")}
        )

    def batch_call(self, ranges: Iterable[Range]) -> Call:
        return Call("PUT", self._objects_path, read_batch(ranges, self._open_object))

    def commit_call(self, query: str = "", begun: BegunDelivery | None = None) -> Call:
        fields, times = self._fields | {"id": self.manifest.id}, self.options.times
        if begun is not None and begun.challenge:
            fields["proof"] = prove(begun.challenge, self.manifest.objects.keys() & begun.offered, self._open_object)
        if times is not None:
            fields["times"] = format_times(times.get(entry.path, 0) for entry in self.manifest.entries)
        return Call("POST", f"/v1/delivery/commit{query}", fields)

    def spread_call(self, hosts: Iterable[str]) -> Call:
        return Call("POST", "/v1/delivery/spread", self._fields | {"id": self.manifest.id, "nodes": sorted(hosts)})

    @property
    def _open_object(self) -> Callable[[str], int]:
        return object_opener(self.source.root, self.manifest, self.inside)

    @property
    def _fields(self) -> dict[str, str]:
        return {"sandbox": self.options.sandbox, "name": self.name}

    @property
    def _objects_path(self) -> str:
        return f"/v1/delivery/objects/{self.options.sandbox}/{flat(self.name)}/{self.manifest.id}"

    def announce(self, targets: Iterable[str]) -> None:
        size = sum(entry.size for entry in self.manifest.objects.values())
        title = self.options.title or f"{self.options.sandbox}/{self.name}"
        say_detail(self.display, f"{title} ({self.manifest.id[:8]}, {size >> 20} MiB) to {', '.join(targets)}")

    def report_end(self, targets: Sequence[str], failed: Sequence[str] = ()) -> None:
        self.display.done({"image": self.name, "id": self.manifest.id, "nodes": targets, "failed": list(failed)})

    def run(self) -> int:
        options = self.options
        nodes = self._nodes_with_reports()
        targets = self._targets(nodes)
        asked = self._request(self.agent, "GET", "/v1/status", None, Status).hostname
        if self.manifest.version > 1:
            self._keep_stored_manifest(targets, nodes)
        self.announce(targets)
        if options.dry_run:
            return 0
        first = self._deliver_to_first(asked, targets, nodes)
        others = [host for host in targets if host != first]
        missing = self._spread(others, nodes, None if first == asked else first) if others else []
        if missing and options.wait == "all":
            return 1
        if self.release is not None:
            missing += [host for host in self._publish(self.release) if host in targets]
        self.report_end(targets, missing)
        return 1 if missing and options.wait == "all" else 0

    def _nodes_with_reports(self) -> Mapping[str, NodeInfo]:
        """Just after an election, the leader does not yet know which nodes have the sandbox."""
        if not self.options.has_responded:
            self.agent.get("/v1/health", object)  # a wrong address is not worth a wait

        def reported(waited_s: float) -> Outcome[Mapping[str, NodeInfo]]:
            nodes = self.agent.get("/v1/nodes", dict[str, NodeInfo])
            due = [name for name, node in nodes.items() if not node.report and node.state == "alive"]
            return Waiting("manor to respond", due) if due and waited_s < REPORT_ARRIVES_WITHIN_S else Done(nodes)

        queried = partial(queried_node, self.agent)
        return poll(reported, within_s=math.inf, say=self.display.say, every_s=FAST_POLL_S, queried=queried)

    def _targets(self, nodes: Mapping[str, NodeInfo]) -> list[str]:
        sandbox = self.options.sandbox
        having = [host for host, node in nodes.items() if node.report and node.report.accepts_images(sandbox)]
        unknown = [host for host, node in nodes.items() if node.report is None]
        if silent := [host for host in unknown if host in self.options.nodes or not (having or self.options.nodes)]:
            raise ManorError(
                f"no response from {', '.join(silent)}, so it is unknown whether the sandbox `{sandbox}` exists "
                "there; see `manor status`"
            )
        for host in self.options.nodes:
            if host not in having:
                raise BadUsage(
                    f"`{host}` has no sandbox `{sandbox}`; nodes that have it: {', '.join(having) or 'none'}"
                )
        if not having:
            raise BadUsage(
                f"no node has the sandbox `{sandbox}`; define it in /etc/lithos/sandboxes, "
                "or run `manor setup --default-sandbox`"
            )
        if self.options.nodes:
            return list(self.options.nodes)
        off = [host for host in having if nodes[host].state == "dead"]
        for host in off:
            report_down(self.display, host)
        return [host for host in having if host not in off]

    def _keep_stored_manifest(self, targets: Sequence[str], nodes: Mapping[str, NodeInfo]) -> None:
        """Keep the id of an image that the nodes have stored with a manifest of version 1."""
        reports = filter(None, (nodes[host].report for host in targets))
        sandboxes = (report.sandboxes.get(self.options.sandbox) for report in reports)
        held_ids = {sandbox.images[self.name] for sandbox in sandboxes if sandbox and self.name in sandbox.images}
        if held_ids and (plain := self.manifest.without_attributes()).id in held_ids:
            self.display.say(f"{self.name} is already on the cluster without file owners and modes, and stays so")
            self.manifest = plain

    def _agent_at(self, address: str) -> Client:
        port = self.agent.url.rpartition(":")[2].rstrip("/")
        return self.agent.at(f"[{address}]:{port}" if ":" in address else f"{address}:{port}")

    def _deliver_to_first(self, asked: str, targets: Sequence[str], nodes: Mapping[str, NodeInfo]) -> str:
        """Upload to one node and return its name. One whose disk fails is passed over, and fetches the image later."""
        failure = None
        for host in sorted(targets, key=lambda host: host != asked)[:TRIES]:
            address = nodes[host].address if self.options.way.by_ssh else None  # other shells know nodes by name
            try:
                self._deliver(host, None if host == asked else host, address)
            except Refused as error:
                if error.status != 507 and not error.document.get("disk_failed"):
                    raise failure or error from None
                cause = str(error.document.get("error", error))
                self.display.node(host, "failed", error=cause)
                failure = failure or Refused(f"{host}: {cause}", error.status, error.document)
            else:
                return host
        raise failure or DeliveryError(f"all nodes with the sandbox `{self.options.sandbox}` are down")

    def _deliver(self, host: str, through: str | None, address: str | None, agent: Client | None = None) -> None:
        """Upload the image to one node. Raises DeliveryError, ClientError."""
        way = self.options.way if through is None and agent is None else self.options.way.to_node(host)
        agent, query = agent or self.agent, "" if through is None else f"?node={quote(through)}"
        failures, least_left = 0, float("inf")
        while True:
            self.display.node(host, "waiting")
            begun = self._request(agent, *self.begin_call(query), BegunDelivery)
            if begun.state == "have":
                break
            ranges = wanted_ranges(self.manifest, begun)
            if (left := count_bytes(ranges)) < least_left:
                failures, least_left = 0, left
            try:
                on_percent = partial(self.display.node, host, "sending")
                if ranges and not begun.challenge and not self._send_batches(agent, query, ranges, on_percent):
                    send(self.source, self.manifest, begun, address or host, way, self.inside, on_percent)
                self.display.node(host, "verifying")
                self._request(agent, *self.commit_call(query, begun), object)
                break
            except (Corrupt, _Interrupted, rsync.RsyncFailed) as error:
                failures += 1
                if failures == TRIES:
                    self.display.node(host, "failed", error=str(error))
                    raise DeliveryError(f"{host}: {error}") from error
        self.display.node(host, "ready")

    def _send_batches(self, agent: Client, query: str, ranges: list[Range], on_percent: Callable[[int], None]) -> bool:
        """Upload through the API. Returns False if rsync has to do it."""
        if needs_rsync(agent, self.options.way):
            return False
        try:
            with _delivery_errors():
                upload_objects(agent, self._objects_path + query, ranges, self._open_object, on_percent)
        except NoConnection as error:
            raise _Interrupted(str(error)) from error
        except Refused as error:
            # A proxy in between may refuse the upload.
            if error.status in (404, 413):
                return False
            if error.status in (408, 503):
                raise _Interrupted(str(error)) from error
            raise
        return True

    def _spread(self, others: Sequence[str], nodes: Mapping[str, NodeInfo], source: str | None) -> list[str]:
        """Get the image to the other nodes, and return those that failed."""
        if self.options.direct:
            return self._send_to_each(others, nodes)
        what = self._fields | {"id": self.manifest.id}
        try:
            spread = Spread(self.agent, self.display, what, others, source)
            return spread.run(self.options.wait, self.options.timeout_s)
        except Refused as error:
            if error.document.get("code") != "no-key":
                raise
            return self._send_to_each(others, nodes)

    def _send_to_each(self, others: Sequence[str], nodes: Mapping[str, NodeInfo]) -> list[str]:
        failed = []

        def deliver(host: str) -> None:
            try:
                self._deliver(host, None, nodes[host].address, self._agent_at(nodes[host].address or host))
            except (DeliveryError, ClientError) as error:
                self.display.node(host, "failed", error=str(error))
                failed.append(host)

        with ThreadPoolExecutor(PARALLEL) as pool:
            list(pool.map(deliver, others))
        return failed

    def _publish(self, release: bytes) -> list[str]:
        """Send the release to all nodes, and return those that refused it. Unreachable ones fetch it later."""
        role, version = self.options.role, self.options.version
        path = f"/v1/delivery/runtime/{quote(str(role))}/{quote(str(version))}"
        response = self._request(self.agent, "PUT", path, release, Publication)
        return report_publication(f"{role}/{version}", response, self.display)

    def _request(self, agent: Client, method: str, path: str, body: object, into: type[T]) -> T:
        """Committing a huge image can outlast the client's timeout; the retry then waits for that commit."""
        extra_s = len(self.manifest.entries) * S_PER_FILE
        with _delivery_errors():
            return retry(
                lambda: agent.send(method, path, body, into), partial(say_once, self.display), agent, extra_s=extra_s
            )


def report_publication(release: str, response: Publication, display: Display) -> list[str]:
    """Show which nodes have a release, and return those that refused it."""
    errors = {host: text for host, text in response.nodes.items() if text != "ready"}
    say_detail(display, f"{release}: published to {len(response.nodes) - len(errors)} nodes")
    for host in response.unreachable:
        del errors[host]
        report_down(display, host)
    for host, text in errors.items():
        display.say(f"{host}: {text}")
    return list(errors)


def needs_rsync(agent: Client, way: rsync.RsyncTransport) -> bool:
    """Whether the user gave options for rsync, or the API would carry the image over a network in clear text."""
    url = urlsplit(agent.url if "://" in agent.url else f"http://{agent.url}")
    has_own_login = agent.through is None and replace(way, logins=()) != DEFAULT_TRANSPORT
    is_private = url.scheme == "https" or rsync.is_loopback(url.hostname or "")
    return has_own_login or way.bytes_per_second is not None or not is_private


def send(
    source: Source,
    manifest: Manifest,
    begun: BegunDelivery,
    address: str,
    way: rsync.RsyncTransport,
    inside: IdMapped | None,
    on_percent: Callable[[int], None],
) -> None:
    """Upload the missing objects: small ones in packs, others as symlinks that rsync follows. Raises RsyncFailed."""
    with scratch_directory() as directory:
        wanted = [manifest.objects[name] for name in begun.objects]
        packed = write_packs(source.root, wanted, directory)
        for name in set(begun.objects) - packed:
            path = os.path.join(os.fsencode(source.root), manifest.objects[name].path)
            os.symlink(path, os.path.join(os.fsencode(directory), name.encode()))
        words, fds = way.command(directory, address, begun.staging, begun.user), ()
        if inside is not None:
            words = inside.command(way.by_shell(words, inside.serve_remote_shell()))
            fds = (inside.namespace,)  # type: ignore[assignment]
        rsync.run(words, on_percent=on_percent, pass_fds=fds)


@contextlib.contextmanager
def _delivery_errors() -> Iterator[None]:
    """Translate HTTP refusals to delivery errors."""
    try:
        yield
    except Refused as error:
        if error.status == 409:
            raise NameTaken(str(error)) from error
        if error.status == 422 and "objects" in error.document:
            raise Corrupt(str(error)) from error
        if error.document.get("not_begun"):
            raise _Interrupted(str(error)) from error
        raise
