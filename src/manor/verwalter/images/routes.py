"""The HTTP API under `/v1/delivery`, used by `manor push` and by other nodes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeVar

from manor.config.errors import ConfigError, ManorError
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.image_delivery.batches import BODY_BYTES_MAX
from manor.image_delivery.manifest import HEADERS, MANIFEST_BYTES_MAX
from manor.image_delivery.receiver import OBJECTS, BadObjects
from manor.image_delivery.releases import METADATA_BYTES_MAX, check_metadata
from manor.model.delivery_errors import (
    BadUsage,
    DeliveryError,
    DiskFailed,
    ImageMalformed,
    NameTaken,
    NoSpace,
    NotBegun,
    Unreachable,
)
from manor.model.reports import NodeReport, Reports, Sandbox
from manor.verwalter.api.forwarding import Forwarding
from manor.verwalter.api.scopes import is_limited, role_in_path
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.election.leader_election import needed_votes
from manor.verwalter.election.node import Node
from manor.verwalter.images.builds import BuildApi
from manor.verwalter.images.downloads import DownloadSlots, read_objects
from manor.verwalter.images.fetch import Fetcher
from manor.verwalter.images.peer_client import PATH, PeerClient
from manor.verwalter.images.store import ImageStore, in_delivery_thread
from manor.verwalter.scheduler.input import list_members

RELEASE: Final = f"{PATH}/runtime/{{role}}/{{version}}"
UPLOAD: Final = f"{PATH}/objects/{{sandbox}}/{{name}}/{{id}}"  # with `+` for each `/` of the name
DOWNLOAD: Final = f"{PATH}/objects/{{sandbox}}/{{id}}"
STATUS_WITHIN_S: Final = 0.25  # the client also shows progress
_REQUIRED_WITHIN_S: Final = 2.0
LISTING_CACHED_S: Final = 1.0
BEGIN_BYTES_MAX: Final = MANIFEST_BYTES_MAX * 5 // 4  # as a JSON string
BROADCAST_WITHIN_S: Final = 15.0  # well below the timeout of the client that waits for the result

_STATUSES: Final = ((NameTaken, 409), (BadUsage, 400), (ImageMalformed, 422), (ConfigError, 422))

T = TypeVar("T")


class DeliveryApi:
    def __init__(self, node: Node, reports: Reports, client: PeerClient, store: ImageStore, fetcher: Fetcher) -> None:
        self._node, self._reports, self._client, self._store, self._fetcher = node, reports, client, store, fetcher
        self._slots = DownloadSlots()
        self._listing, self._listing_expires = b"", float("-inf")

    def routes(self, forwarding: Forwarding) -> tuple[Route, ...]:
        anywhere, leader = forwarding.anywhere, forwarding.by_leader_if_any
        return (
            *BuildApi(self._store, self._require_sandbox_allowed).routes(forwarding),
            Route("GET", f"{PATH}/formats", anywhere(lambda _request: {"manifest": list(HEADERS)})),
            Route("POST", f"{PATH}/begin", anywhere(self._begin), "dc", BEGIN_BYTES_MAX, scope=self._sandbox_scope),
            Route(
                "PUT", UPLOAD, anywhere(self._upload), "dc", BODY_BYTES_MAX, json_body=False, scope=self._sandbox_scope
            ),
            Route("POST", DOWNLOAD, self._download, "c", BODY_BYTES_MAX),
            Route("POST", f"{PATH}/commit", anywhere(self._commit), "dc", BEGIN_BYTES_MAX, scope=self._sandbox_scope),
            Route("POST", f"{PATH}/spread", anywhere(self._spread), "d", scope=self._sandbox_scope),
            Route("POST", f"{PATH}/fetch", self._fetch, "c"),
            Route("GET", f"{PATH}/manifest/{{id}}", self._manifest, "c"),
            Route("GET", f"{PATH}/times/{{sandbox}}/{{name*}}", self._times, "c"),
            Route("GET", f"{PATH}/status/{{sandbox}}/{{name*}}", leader(self._status)),
            Route("PUT", RELEASE, self._put_release, "dc", METADATA_BYTES_MAX, json_body=False, scope=role_in_path),
            Route("GET", f"{PATH}/runtime", self._list_releases, "c"),
            Route("GET", RELEASE, self._get_release, "c"),
            Route("GET", f"{PATH}/base/{{role}}", self._base, "d", scope=role_in_path),
            Route("GET", f"{PATH}/base/{{role}}/{{version}}", self._base, "d", scope=role_in_path),
        )

    async def _begin(self, request: Request) -> Any:
        sandbox, name, text = _string_fields(request, "sandbox", "name", "manifest")
        with _as_http_problems():
            begun = await self._store.begin(sandbox, name, text.encode("ascii", errors="replace"))
        if begun["state"] == "wanted":
            begun |= await _in_thread(self._store.receiver.offer, sandbox, name, begun["id"])
        return begun

    async def _upload(self, request: Request) -> Any:
        sandbox, name, id = (request.parameters[key] for key in ("sandbox", "name", "id"))
        await _in_thread(self._store.receiver.write, sandbox, name.replace("+", "/"), id, request.body)
        return {"ok": True}

    async def _download(self, request: Request) -> Any:
        """Send a batch of objects to another node. A request without a body ends its download."""
        assert request.identity is not None, "only nodes have access"
        download, place = f"{request.identity.name} {request.path}", self._store.place(request.parameters["sandbox"])
        if not request.body:
            self._slots.release(download)
            return {"ok": True}
        if place is None:
            raise HttpProblem(404, "this node does not have the sandbox")
        if not self._slots.acquire(download, time.monotonic()):
            raise HttpProblem(429, f"{self._node.identity.hostname} is at its limit of transfers")
        return Response(body=await _in_thread(read_objects, place.image_dir / OBJECTS, request.body))

    def _sandbox_scope(self, request: Request) -> None:
        if is_limited(request):
            sandbox = request.parameters.get("sandbox") or _string_fields(request, "sandbox")[0]
            self._require_sandbox_allowed(sandbox, request)

    def _require_sandbox_allowed(self, sandbox: str, request: Request) -> None:
        """Refuse a limited token that covers no role of the sandbox.

        An unused sandbox belongs to the role of the same name.
        """
        token, transport = request.identity, self._node.transport
        if token is None or not token.is_limited:
            return
        owners = decode_schedule(transport.stable or transport.last_known).roles_in(sandbox) or [sandbox]
        if not any(map(token.covers, owners)):
            text = f"`{token.name}` may not deliver images to the sandbox `{sandbox}`"
            raise HttpProblem(403, f"{text}; this needs a token with `--project {owners[0]}`")

    async def _commit(self, request: Request) -> Any:
        sandbox, name, id = _string_fields(request, "sandbox", "name", "id")
        if "proof" in request.json():
            await _in_thread(self._store.receiver.reuse, sandbox, name, id, *_string_fields(request, "proof"))
        if "times" in request.json():
            await _in_thread(self._store.receiver.set_times, sandbox, name, id, *_string_fields(request, "times"))
        await _in_thread(self._store.receiver.commit, sandbox, name, id)
        self._store.report_change()
        return {"ok": True}

    async def _spread(self, request: Request) -> Any:
        """Tell other nodes to fetch an image. Idempotent."""
        sandbox, name, id = _string_fields(request, "sandbox", "name", "id")
        wanted = request.json().get("nodes") or []
        if not isinstance(wanted, list) or not all(isinstance(host, str) for host in wanted):
            raise HttpProblem(400, "`nodes` must be a list of host names")
        if self._client.keys is None:
            raise HttpProblem(503, "nodes need a cluster key to exchange images; upload to each", code="no-key")
        ids = {member.hostname: member.id for member in self._node.membership.members.values()}
        unknown = {host: "no such node" for host in wanted if host not in ids and host != self._node.identity.hostname}
        body = json.dumps({"sandbox": sandbox, "name": name, "id": id}).encode()
        errors = await self._broadcast({host: ids[host] for host in wanted if host in ids}, "POST", "fetch", body)
        return {"failed": unknown | {host: str(error) for host, error in errors.items()}}

    def _fetch(self, request: Request) -> Any:
        assert request.identity is not None, "only nodes have access"
        self._fetcher.start(*_string_fields(request, "sandbox", "name", "id"), holders={request.identity.name})
        return {"ok": True}

    async def _manifest(self, request: Request) -> Response:
        text = await _in_thread(self._store.receiver.manifest, request.parameters["id"])
        if text is None:
            raise HttpProblem(404, "this node does not have the image")
        return Response(body=text, content_type="text/plain; charset=us-ascii")

    async def _times(self, request: Request) -> Response:
        text = await _in_thread(self._store.receiver.times, request.parameters["sandbox"], request.parameters["name"])
        return Response(body=text, content_type="text/plain; charset=us-ascii")

    async def _status(self, request: Request) -> dict[str, Any]:
        """Return an image's status on each node.

        With `?ready=N`, the response waits a moment for N nodes to have the image. With `&required=ID` as well, it
        fails unless they do by then. An empty id stands for any.
        """
        sandbox, name, ready = (
            request.parameters["sandbox"],
            request.parameters["name"],
            request.query.get("ready", "0"),
        )
        if not re.fullmatch("[0-9]{1,5}", ready):
            raise HttpProblem(400, "`ready` must be a number of nodes")
        required = request.query.get("required")
        try:
            async with asyncio.timeout(STATUS_WITHIN_S if required is None else _REQUIRED_WITHIN_S):
                await wait_for_image(self._reports, sandbox, name, int(ready), required or None)
        except TimeoutError:
            if required is not None:
                raise HttpProblem(412, f"fewer than {ready} nodes have the image") from None
        return image_status(self._node, self._reports, sandbox, name)

    async def _put_release(self, request: Request) -> Any:
        """Store a release and, unless a node sent it, pass it on. Unreachable nodes catch up later.

        `?compare=1` stores nothing. With `?majority=1`, this node stores it last, and only if a majority then has it:
        two deployers cannot both get the same version name, even in a network partition.
        """
        role, version = request.parameters["role"], request.parameters["version"]
        releases, needs_majority = self._store.releases, "majority" in request.query and self._client.keys is not None
        if "compare" in request.query:
            if not await _in_thread(releases.holds, role, version, request.body):
                raise HttpProblem(409, "this node does not have the release")
            return {"ok": True}
        await _in_thread(releases.holds if needs_majority else releases.put, role, version, request.body)
        membership, others = self._node.membership, {}
        if self._client.keys is not None and (request.identity is None or request.identity.role != "node"):
            others = {
                member.hostname: member.id
                for member in membership.members.values()
                if member.id in membership.responsive
            }
        errors = await self._broadcast(others, "PUT", f"runtime/{role}/{version}", request.body)
        if needs_majority:
            self._require_majority(1 + len(others) - len(errors), errors)
            try:
                await _in_thread(releases.put, role, version, request.body)
            except HttpProblem as problem:  # its disk has failed; the others may be enough
                if problem.status < 500 or len(others) - len(errors) < needed_votes(1 + len(membership.known)):
                    raise
                errors[self._node.identity.hostname] = DiskFailed(str(problem))
        self._listing_expires = float("-inf")
        await self._store.read_releases()  # an action may follow at once
        return {
            **({"majority": True} if needs_majority else {}),
            "nodes": {host: str(errors.get(host, "ready")) for host in sorted({self._node.identity.hostname, *others})},
            "unreachable": sorted(host for host, error in errors.items() if isinstance(error, Unreachable)),
        }

    def _list_releases(self, _request: Request) -> Response:
        """List the stored releases. The list is cached, because every follower requests it after every schedule."""
        if time.monotonic() >= self._listing_expires:
            self._listing = json.dumps(self._store.releases.versions()).encode()
            self._listing_expires = time.monotonic() + LISTING_CACHED_S
        return Response(body=self._listing, content_type="application/json")

    def _require_majority(self, holders: int, errors: Mapping[str, DeliveryError]) -> None:
        if taken := next((error for error in errors.values() if isinstance(error, NameTaken)), None):
            raise HttpProblem(409, str(taken))
        total = 1 + len(self._node.membership.known)
        if holders < needed_votes(total) and not self._node.settings.allow_minority_cluster:
            raise HttpProblem(503, f"only {holders} of {total} nodes can store the release; see `manor status`")

    async def _get_release(self, request: Request) -> Response:
        text = await _in_thread(self._store.releases.text, request.parameters["role"], request.parameters["version"])
        if text is None:
            raise HttpProblem(404, "this node does not have the release")
        return Response(body=text, content_type="application/yaml")

    async def _base(self, request: Request) -> Any:
        """Return what a deployer builds a role's next release on: an earlier one, and the key to compare secrets with
        it.
        """
        keys, release = self._node.cluster_keys, {}
        if keys is None:
            raise HttpProblem(503, "this node has no cluster key; run `manor setup`", code="no-key")
        if "version" in request.parameters:
            release = await _in_thread(check_metadata, (await self._get_release(request)).body, "release")
        key = keys.purpose("delivery").mac(f"secret fingerprints\0{request.parameters['role']}".encode())
        return {"release": release, "fingerprint_key": key.hex(), "machine": os.uname().machine}

    async def _broadcast(self, ids: Mapping[str, str], method: str, path: str, body: bytes) -> dict[str, DeliveryError]:
        """Send a request to several nodes (host -> id) at once, and return the errors by host."""
        errors = {}

        async def send(host: str) -> None:
            try:
                await self._client.request(ids[host], method, path, body, BROADCAST_WITHIN_S)
            except DeliveryError as error:
                errors[host] = error

        await asyncio.gather(*map(send, ids))
        return errors


async def wait_for_image(reports: Reports, sandbox: str, name: str, nodes: int, id: str | None = None) -> None:
    """Return once so many nodes have reported the image, with this id if there is one."""

    def has_image(report: NodeReport) -> bool:
        images = report.sandboxes[sandbox].images if sandbox in report.sandboxes else {}
        return name in images and id in (None, images[name])

    revised = asyncio.Event()
    reports.listeners.add(revised.set)
    try:
        while sum(map(has_image, reports.latest.values())) < nodes:
            await revised.wait()
            revised.clear()
    finally:
        reports.listeners.remove(revised.set)


def image_status(node: Node, reports: Reports, sandbox: str, name: str) -> dict[str, Any]:
    """Return an image's progress on each host that has its sandbox, according to the node reports."""
    statuses = {}
    for host, member in list_members(node, reports).items():
        report = member.report
        # With a default sandbox, a failed disk cannot even create a new role's directory.
        if report is None or not report.accepts_images(sandbox):
            continue
        facts = report.sandboxes.get(sandbox) or Sandbox()
        share = facts.incoming.get(name)
        error = report.errors.get("delivery", "")
        if name in facts.images:
            state = "ready"
        elif f"{sandbox}/{name}" in (report.failed_deliveries or ()):
            state = "failed"
        elif share is None:
            state = "waiting"
        else:
            state = "receiving"
        statuses[host] = {"state": state, "id": facts.images.get(name), "done": share, "error": error or None}
    return statuses


def _string_fields(request: Request, *names: str) -> list[str]:
    document = request.json()
    if not isinstance(document, dict) or not all(isinstance(document.get(name), str) for name in names):
        raise HttpProblem(400, f"expected an object with the string fields {', '.join(names)}")
    return [document[name] for name in names]


async def _in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Call a blocking function, and translate its errors to HTTP statuses."""
    with _as_http_problems():
        return await in_delivery_thread(function, *arguments)


@contextlib.contextmanager
def _as_http_problems() -> Iterator[None]:
    try:
        yield
    except BadObjects as error:
        raise HttpProblem(422, str(error), code="wrong-objects", details={"objects": error.names}) from error
    except NotBegun as error:
        raise HttpProblem(400, str(error), details={"not_begun": True}) from error
    except DiskFailed as error:
        status = 507 if isinstance(error, NoSpace) else 500
        raise HttpProblem(status, str(error), details={"disk_failed": True}) from error
    except ManorError as error:
        status = next((status for kind, status in _STATUSES if isinstance(error, kind)), 400)
        raise HttpProblem(status, str(error)) from error
    except OSError as error:
        raise HttpProblem(500, f"{error.filename or 'delivery'}: {error.strerror}") from error
