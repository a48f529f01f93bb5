"""Delivery among nodes: images that come in are passed on, releases go to all, and who was off gets what it lacks.

The pusher talks to one node. That one tells the others, and each fetches from whoever has the image and a place free:
so the number of sources doubles with each transfer. What an image is, and how it is verified: `manor.delivery`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import time
from typing import Any, Final
from urllib.parse import quote

import aiohttp

from manor.config.errors import ConfigError, ManorError
from manor.delivery.errors import BadUsage, Busy, DeliveryError, ImageMalformed, NameTaken, NoSpace
from manor.delivery.manifest import MANIFEST_BYTES_MAX
from manor.delivery.receiver import OBJECTS, BadObjects, Place, Receiver
from manor.delivery.releases import METADATA_BYTES_MAX, Releases
from manor.delivery.rsync_daemon import daemon_command, fetch_command, write_config
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.kernel.files import write_whole
from manor.verwalter.api.forwarding import Forwarding
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.render.node_report import Reporter
from manor.verwalter.schedule import Envelope
from manor.verwalter.scheduler.input import nodes_document
from manor.verwalter.scheduler.reports import Reports
from manor.verwalter.settings import Options

log = logging.getLogger(__name__)

PATH: Final = "/v1/delivery"
RELEASE: Final = f"{PATH}/runtime/{{role}}/{{version}}"
ASK_WITHIN_S: Final = 30.0
TOLD_AFTER_S: Final = 10.0  # of failing: before that nobody may have it whole
FETCH_WITHIN_S: Final = 1800.0
STRANGERS_ASKED: Final = 3
AGAIN_S: Final = (0.1, 5.0)
AGAIN_PART: Final = 0.1  # of the time waited so far: many nodes that wait for few sources must not keep those busy
LOOK_EVERY_S: Final = 10.0
CLEAN_EVERY_S: Final = 86_400.0
CLEANED: Final = ".cleaned"  # its time is that of the last cleaning

_STATUSES: Final = ((NameTaken, 409), (NoSpace, 507), (BadUsage, 400), (ImageMalformed, 422), (ConfigError, 422))


class ImageService:
    """One node's images and releases."""

    reporter: Reporter

    def __init__(self, node: Node, reports: Reports, peers: Peers, deployer: Deployer, options: Options) -> None:
        self._node, self._reports, self._peers, self._options = node, reports, peers, options
        self._deployer = deployer
        self._wanted: Envelope | None = None
        self._woken = asyncio.Event()
        self._fetching: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._state = options.storage_dir / "delivery"
        self._sharing: asyncio.subprocess.Process | None = None
        self._shared: object = None  # what the files of rsync's daemon say
        self.releases = Releases(options.config_dir / "runtime")
        self.receiver = Receiver(self._place, self._state)

    def routes(self, way: Forwarding) -> tuple[Route, ...]:
        here, leader = way.anywhere, way.by_leader_if_any
        return (
            Route("POST", f"{PATH}/begin", here(self._begin), "dc", body_bytes_max=2 * MANIFEST_BYTES_MAX),
            Route("POST", f"{PATH}/commit", here(self._commit), "dc"),
            Route("POST", f"{PATH}/spread", here(self._spread), "d"),
            Route("POST", f"{PATH}/fetch", self._told_to_fetch, "c"),
            Route("GET", f"{PATH}/manifest/{{id}}", self._manifest, "c"),
            Route("GET", f"{PATH}/status/{{sandbox}}/{{name*}}", leader(self._status)),
            Route("PUT", RELEASE, self._release, "dc", METADATA_BYTES_MAX, json_body=False),
            Route("GET", f"{PATH}/runtime", lambda _request: self._versions(), "c"),
            Route("GET", RELEASE, self._release_text, "c"),
        )

    def _place(self, sandbox: str) -> Place | None:
        here = self.reporter.lithos
        found = here.sandboxes.get(sandbox) if here is not None else None
        return None if found is None else Place(found.image_dir, found.levels)

    # What pushers and other nodes ask.

    async def _begin(self, request: Request) -> Any:
        sandbox, name, text = _texts(request, "sandbox", "name", "manifest")
        return await _worded(self.receiver.begin, sandbox, name, text.encode("ascii", errors="replace"))

    async def _commit(self, request: Request) -> Any:
        await _worded(self.receiver.commit, *_texts(request, "sandbox", "name", "id"))
        self.reporter.look_at_images_soon()
        return {"ok": True}

    async def _spread(self, request: Request) -> Any:
        """Tell the other nodes to fetch the image; the status shows how far they are."""
        sandbox, name, id = _texts(request, "sandbox", "name", "id")
        wanted = request.json().get("nodes") or []
        if self._peers.cluster_keys is None:
            raise HttpProblem(503, "without a cluster key nodes do not trust each other; send to each", code="no-key")
        body = json.dumps({"sandbox": sandbox, "name": name, "id": id}).encode()
        hosts = {member.hostname: member.id for member in self._node.membership.members.values()}
        failed = {host: "no such node" for host in wanted if host not in hosts and host != self._node.identity.hostname}

        async def tell(host: str) -> None:
            try:
                await self._ask(hosts[host], "POST", f"{PATH}/fetch", body)
            except DeliveryError as error:
                failed[host] = str(error)

        await asyncio.gather(*(tell(host) for host in wanted if host in hosts))
        return {"failed": failed}

    def _told_to_fetch(self, request: Request) -> Any:
        assert request.identity is not None, "only nodes may say so"
        self._fetch_soon(*_texts(request, "sandbox", "name", "id"), holders={request.identity.name})
        return {"ok": True}

    async def _manifest(self, request: Request) -> Response:
        text = await _worded(self.receiver.manifest, request.parameters["id"])
        if text is None:
            raise HttpProblem(404, "this image is not whole here")
        return Response(body=text, content_type="text/plain; charset=us-ascii")

    def _status(self, request: Request) -> dict[str, Any]:
        """Host -> how far an image is there, of all nodes that have its sandbox."""
        sandbox, name = request.parameters["sandbox"], request.parameters["name"]
        found = {}
        for host, one in nodes_document(self._node, self._reports).items():
            report = one["report"] or {}
            here = (report.get("sandboxes") or {}).get(sandbox)
            if here is None:
                continue
            share, error = (here.get("incoming") or {}).get(name), report["errors"].get("delivery", "")
            state = "ready" if name in here["images"] else "waiting" if share is None else "receiving"
            state = "failed" if state != "ready" and name in error else state
            found[host] = {"state": state, "id": here["images"].get(name), "done": share, "error": error or None}
        return found

    async def _release(self, request: Request) -> Any:
        """Here, and from here to all others: the answer is for each."""
        role, version = request.parameters["role"], request.parameters["version"]
        await _worded(self.releases.put, role, version, request.body)
        if request.identity is not None and request.identity.role == "node":
            return {"nodes": {self._node.identity.hostname: "ready"}}
        answers: dict[str, str] = {self._node.identity.hostname: "ready"}

        async def tell(id: str, host: str) -> None:
            try:
                await self._ask(id, "PUT", f"{PATH}/runtime/{quote(role)}/{quote(version)}", request.body)
                answers[host] = "ready"
            except DeliveryError as error:
                answers[host] = str(error)

        if self._peers.cluster_keys is not None:
            members = self._node.membership.members.values()
            await asyncio.gather(
                *(tell(one.id, one.hostname) for one in members if one.id in self._node.membership.responsive)
            )
        return {"nodes": dict(sorted(answers.items()))}

    async def _release_text(self, request: Request) -> Response:
        text = await _worded(self.releases.text, request.parameters["role"], request.parameters["version"])
        if text is None:
            raise HttpProblem(404, "no such version here")
        return Response(body=text, content_type="application/yaml")

    def _versions(self) -> dict[str, list[str]]:
        root = self._options.config_dir / "runtime"
        return {
            role.name: sorted(path.stem for path in role.glob("v[0-9]*.yaml"))
            for role in root.glob("[!.]*")
            if role.is_dir()
        }

    async def _ask(self, id: str, method: str, path: str, body: bytes = b"") -> bytes:
        """Another node. Raises DeliveryError with its reason."""
        address = self._node.api_address(id)
        if address is None:
            raise DeliveryError("its address is not known")
        headers = {"Content-Type": "application/json"} if body else {}
        try:
            async with (
                asyncio.timeout(ASK_WITHIN_S),
                self._peers.request(method, address, path, to=id, body=body, headers=headers) as answer,
            ):
                content: bytes = await answer.read()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise DeliveryError(f"{address} does not answer: {error or type(error).__name__}") from error
        if answer.status != 200:
            with contextlib.suppress(ValueError, KeyError, TypeError):
                raise DeliveryError(str(json.loads(content)["error"]))
            raise DeliveryError(f"{address}: status {answer.status}")
        return content

    # Fetching.

    def _fetch_soon(self, sandbox: str, name: str, id: str, *, holders: set[str]) -> None:
        running = self._fetching.get((sandbox, name))
        if running is None or running.done():
            self._fetching[sandbox, name] = asyncio.create_task(self._fetch(sandbox, name, id, holders))

    async def _fetch(self, sandbox: str, name: str, id: str, holders: set[str]) -> None:
        """From whoever has it, until it is here: those known to have it are asked, and a few others each time. If all
        asked all, a large cluster would do nothing else."""
        errors, began = self._node.errors, time.monotonic()
        failing_since, until = began, began + FETCH_WITHIN_S
        reason, begun = "nobody has it", None
        while time.monotonic() < until:
            members = [member for member in self._node.membership.members.values() if member.address is not None]
            random.shuffle(members)
            known = [member for member in members if member.id in holders]
            for source in (*known, *[member for member in members if member.id not in holders][:STRANGERS_ASKED]):
                try:
                    holders.discard(source.id)
                    text = await self._ask(source.id, "GET", f"{PATH}/manifest/{id}")
                    holders.add(source.id)
                    if begun is None:
                        begun = await asyncio.to_thread(self.receiver.begin, sandbox, name, text)
                    if begun["state"] != "have":
                        await self._transfer(source.address or "", sandbox, begun)
                        begun = None  # what turns out to be damaged is asked for anew
                        await asyncio.to_thread(self.receiver.commit, sandbox, name, id)
                except (NameTaken, BadUsage, NoSpace) as error:  # another source would not help
                    errors.set("delivery", f"{sandbox}/{name}: {error}", name)
                    return
                except Busy:
                    failing_since = time.monotonic()  # who waits for his turn does not fail
                    continue
                except (DeliveryError, OSError) as error:
                    reason = str(error)
                    log.info("delivery.fetch_failed image=%s source=%s reason=%s", name, source.hostname, reason)
                    continue  # it may not be whole there yet
                errors.set("delivery", None, name)
                self.reporter.look_at_images_soon()
                return
            if time.monotonic() > failing_since + TOLD_AFTER_S:
                errors.set("delivery", f"{sandbox}/{name}: {reason}", name)
            least_s, most_s = AGAIN_S
            await asyncio.sleep(min(max(least_s, AGAIN_PART * (time.monotonic() - began)), most_s))

    async def _transfer(self, address: str, sandbox: str, begun: dict[str, Any]) -> None:
        assert self._peers.cluster_keys is not None, "only nodes with a key are told to fetch"
        keys, port = self._peers.cluster_keys.purpose("delivery"), self._options.settings.delivery.port
        words, environment = fetch_command(self._options.identity.host, address, port, sandbox, begun["staging"], keys)
        pipe = asyncio.subprocess.PIPE
        rsync = await asyncio.create_subprocess_exec(
            *words, env=environment, stdin=pipe, stdout=asyncio.subprocess.DEVNULL, stderr=pipe
        )
        try:
            _, said = await rsync.communicate("".join(f"{name}\n" for name in begun["objects"]).encode())
        finally:
            if rsync.returncode is None:
                rsync.kill()
        if b"max connections" in said:
            raise Busy(f"{address} sends to others already")
        if rsync.returncode != 0:
            raise DeliveryError(said.decode(errors="replace").strip().splitlines()[-1] if said else "rsync failed")

    async def share(self) -> None:
        """rsync's daemon, where nodes trust each other. Until cancelled."""
        try:
            while True:
                try:
                    await self._keep_sharing()
                except (OSError, DeliveryError) as error:
                    self._node.errors.set("delivery", f"images are not shared with other nodes: {error}", "sharing")
                else:
                    self._node.errors.set("delivery", None, "sharing")
                await asyncio.sleep(1.0)
        finally:
            if self._sharing is not None and self._sharing.returncode is None:
                self._sharing.terminate()

    async def _keep_sharing(self) -> None:
        """Its files are written when something in them changes. Raises OSError, DeliveryError."""
        keys, here, daemon = self._peers.cluster_keys, self.reporter.lithos, self._sharing
        if keys is None or here is None or not here.sandboxes:
            return
        members = [one.address for one in self._node.membership.members.values() if one.address]
        objects = {name: place.image_dir / OBJECTS for name, place in here.sandboxes.items()}
        wanted, runs = (keys, members, objects), daemon is not None and daemon.returncode is None
        if runs and self._shared == wanted:
            return
        address, port = self._options.identity.host, self._options.settings.delivery.port
        config = await asyncio.to_thread(
            write_config, self._state, address, port, objects, members, keys.purpose("delivery")
        )
        self._shared = wanted
        if not runs:
            null = asyncio.subprocess.DEVNULL
            self._sharing = await asyncio.create_subprocess_exec(*daemon_command(config), stdin=null, stderr=null)
        if daemon is not None and not runs:
            raise DeliveryError(f"rsync ended with status {daemon.returncode}")

    # What is used, and what is missing.

    def want(self, envelope: Envelope) -> None:
        self._wanted = envelope
        self._woken.set()

    async def run(self) -> None:
        """Keep the lists of used images, which lithos_clean reads; get what was delivered while this node was off; and
        clean up. Until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_EVERY_S):
                    await self._woken.wait()
            self._woken.clear()
            try:
                await asyncio.to_thread(self._write_used)
                await self._catch_up()
                await self._clean()
            except (ManorError, OSError) as error:
                self._node.errors.set("delivery", str(error), "upkeep")
            else:
                self._node.errors.set("delivery", None, "upkeep")

    async def _catch_up(self) -> None:
        leader = self._node.election.leader
        if leader is None or self._node.is_leader or self._peers.cluster_keys is None:
            return
        with contextlib.suppress(DeliveryError):  # it is busy, or leads no more
            for role, versions in json.loads(await self._ask(leader, "GET", f"{PATH}/runtime")).items():
                for version in versions:
                    if not self.releases.has(role, version):
                        text = await self._ask(leader, "GET", f"{PATH}/runtime/{quote(role)}/{quote(version)}")
                        await asyncio.to_thread(self.releases.put, role, version, text)
            for sandbox, name in self._missing():
                status = json.loads(await self._ask(leader, "GET", f"{PATH}/status/{quote(sandbox)}/{quote(name)}"))
                ids = {host: one["id"] for host, one in status.items() if one["id"] is not None}
                if ids:
                    members = self._node.membership.members.values()
                    holders = {member.id for member in members if member.hostname in ids}
                    self._fetch_soon(sandbox, name, next(iter(ids.values())), holders=holders)

    def _missing(self) -> list[tuple[str, str]]:
        """Images that the schedule wants in sandboxes of this node."""
        images = self._images()
        return [
            (sandbox, name)
            for sandbox in images
            if (place := self._place(sandbox)) is not None
            for name in images[sandbox]
            if not (place.image_dir / name).exists()
        ]

    def _images(self) -> dict[str, list[str]]:
        images = self._wanted.data.get("images") if self._wanted is not None else None
        return images or {}

    def _write_used(self) -> None:
        images, here = self._images(), self.reporter.lithos
        if not images or here is None:
            return
        directory = self._options.storage_dir / "used-images"
        directory.mkdir(parents=True, exist_ok=True)
        for sandbox in here.sandboxes:
            recent = self.receiver.recent(sandbox, self._options.settings.delivery.keep_recent)
            text = "".join(f"{name}\n" for name in sorted({*images.get(sandbox, ()), *recent}))
            path = directory / f"{sandbox}.txt"
            if not path.exists() or path.read_text() != text:
                write_whole(path, text.encode())

    async def _clean(self) -> None:
        """Once a day, however often the daemon starts: images that nobody uses, and what failed deliveries left. Only a
        schedule in force says what is used; the day waits for it."""
        here, done = self.reporter.lithos, self._options.storage_dir / "used-images" / CLEANED
        if here is None or self._options.dry_run:
            return
        if not done.exists():  # a new node: what people bring at first is not all in a schedule yet
            done.touch()
        if time.time() - done.stat().st_mtime < CLEAN_EVERY_S or self._node.transport.stable is None:
            return
        if self._options.settings.delivery.clean and self._images():
            await self._deployer.clean()
        for sandbox in here.sandboxes:
            await asyncio.to_thread(self.receiver.sweep, sandbox)
        done.touch()


def _texts(request: Request, *names: str) -> list[str]:
    document = request.json()
    if not isinstance(document, dict) or not all(isinstance(document.get(name), str) for name in names):
        raise HttpProblem(400, f"an object with the texts {', '.join(names)} would be right")
    return [document[name] for name in names]


async def _worded(act: Any, *arguments: Any) -> Any:
    """In a thread, with the errors of delivery as answers."""
    try:
        return await asyncio.to_thread(act, *arguments)
    except BadObjects as error:
        raise HttpProblem(422, str(error), code="wrong-objects", details={"objects": error.names}) from error
    except ManorError as error:
        status = next((status for kind, status in _STATUSES if isinstance(error, kind)), 400)
        raise HttpProblem(status, str(error)) from error
    except OSError as error:
        raise HttpProblem(500, f"{error.filename or 'delivery'}: {error.strerror}") from error
