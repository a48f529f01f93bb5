"""Send the small images of a release, the release, and the action that starts its update, in one round trip.

The node takes the requests in order, and stops at the first that fails. All are idempotent. So whatever goes wrong,
the caller takes the same steps one by one, which retry, wait and explain.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import TypeVar
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.deploy.client.push import Push, needs_rsync, open_push, report_publication
from manor.deploy.client.wait import announce_if_slow, awaited_response, queried_node
from manor.deploy.deployment.execute.publish_release import release_call
from manor.deploy.deployment.execute.updates import describe_continuing, update_action
from manor.deploy.deployment.execute.upload import push_options, require_delivered, upload_channel_of
from manor.deploy.deployment.missing_images import undelivered_images
from manor.deploy.deployment.release import BuiltRelease
from manor.deploy.deployment.session import Session
from manor.deploy.deployment.upload_progress import upload_display
from manor.http.client import ACTION_WITHIN_S, Call, Client, ClientError, NoConnection
from manor.http.pipelining import STOP_ON_FAILURE
from manor.image_delivery.batches import BATCH_BYTES_MAX, BATCH_BYTES_MIN, PIECES_MAX, Range, count_bytes
from manor.image_delivery.releases import Publication
from manor.image_delivery.upload import BegunDelivery, wanted_ranges
from manor.model.actions import read_result
from manor.model.responses import NodeInfo, Status

_T = TypeVar("_T")
_Uploads = list[tuple[Push, list[Range]]]


def start_in_one_trip(session: Session, release: BuiltRelease, allow_empty: Sequence[str]) -> bool:
    """Deliver a release, and return whether its update has started. A large image goes first, by itself."""
    connection = session.connection
    targets = _find_targets(connection, release.sandbox)
    if not targets or release.node_build is not None or session.cluster is None:
        return False
    agent, transport = upload_channel_of(session.cluster, connection.agent)
    if needs_rsync(agent, transport):
        return False
    with contextlib.ExitStack() as opened, contextlib.suppress(ClientError):
        pushes = []
        for name, path in undelivered_images(connection, release).items():
            options = push_options(release, name, path, transport)
            display = upload_display(session.display, release, name)
            pushes.append(opened.enter_context(open_push(options, agent, display)))
        uploads = _send_large_images(agent, release, pushes)
        action = update_action(release.name, release.version, allow_empty, release.replaces)
        calls = [*_image_calls(release, uploads, targets), release_call(release), connection.prepare_call(action)]
        with changes.attempt(release.name, describe_continuing(release.name, release.version)):
            publication = _start(session, agent, calls)
        for push, _ in uploads:
            push.announce(targets)
            for host in targets:
                push.display.node(host, "ready")
            push.report_end(targets)
        report_publication(f"{release.name}/{release.version}", publication, session.display)
        return True
    return False


def _find_targets(connection: Connection, sandbox: str) -> list[str]:
    """Return the nodes that get the images, first the one that responds. Empty if a node is in doubt."""
    nodes = connection.get("/v1/nodes", dict[str, NodeInfo])
    living = {name: node for name, node in nodes.items() if node.state != "dead"}
    if any(node.state != "alive" or node.report is None for node in living.values()):
        return []
    own = connection.get("/v1/status", Status).hostname
    targets = [name for name, node in living.items() if node.report and node.report.accepts_images(sandbox)]
    return sorted(targets, key=lambda name: name != own) if own in targets else []


def _send_large_images(agent: Client, release: BuiltRelease, pushes: Sequence[Push]) -> _Uploads:
    """Deliver what does not fit into one round trip, and return the other images with the objects to send."""
    uploads: _Uploads = []
    free_bytes = BATCH_BYTES_MAX
    for push, ranges in _find_wanted_ranges(agent, pushes):
        if count_bytes(ranges) <= free_bytes and len(ranges) <= PIECES_MAX:
            uploads.append((push, ranges))
            free_bytes -= count_bytes(ranges)
        else:
            require_delivered(release, push.name, push.run())
    return uploads


def _find_wanted_ranges(agent: Client, pushes: Sequence[Push]) -> _Uploads:
    """Return each image's objects. The node is asked which it lacks, unless sending them all takes less time."""
    uploads = [(push, [(name, 0, entry.size) for name, entry in push.manifest.objects.items()]) for push in pushes]
    if sum(count_bytes(ranges) for _, ranges in uploads) <= BATCH_BYTES_MIN:
        return uploads
    calls = [push.begin_call() for push in pushes]
    begun = _ask_all(agent, calls, BegunDelivery)
    return [(push, wanted_ranges(push.manifest, one)) for push, one in zip(pushes, begun, strict=True)]


def _image_calls(release: BuiltRelease, uploads: _Uploads, targets: Sequence[str]) -> Iterator[Call]:
    """Yield the requests that bring the images to every node, and those that fail unless the leader knows of that."""
    for push, ranges in uploads:
        yield push.begin_call()
        if ranges:
            yield push.batch_call(ranges)
    for push, _ in uploads:  # the first commit flushes the files of all
        yield push.commit_call()
        if targets[1:]:
            yield push.spread_call(targets[1:])
    ids = {push.name: push.manifest.id for push, _ in uploads}
    for name in release.images():  # a node reports an image only with all its layers
        query = urlencode({"ready": len(targets), "required": ids.get(name, "")})
        yield Call("GET", f"/v1/delivery/status/{quote(release.sandbox)}/{quote(name)}?{query}")


def _start(session: Session, agent: Client, calls: Sequence[Call]) -> Publication:
    """Send requests that end with a release and an action. Raises ClientError unless the action is applied."""
    with announce_if_slow(awaited_response(queried_node(agent)), session.note):
        *_, publication, response = _ask_all(replace(agent, answer_within_s=ACTION_WITHIN_S), calls, object)
    if (result := read_result(response)) is None or not result.ok:
        raise ClientError("the update has not started")
    return msgspec.convert(publication, Publication)


def _ask_all(agent: Client, calls: Sequence[Call], into: type[_T]) -> list[_T]:
    """Return a response for each request. Raises ClientError for the first that fails."""
    answers = agent.ask_all(calls, {STOP_ON_FAILURE: "1"})
    responses = [agent.decoded(call.method, call.path, one, into) for call, one in zip(calls, answers, strict=False)]
    if len(responses) < len(calls):
        raise NoConnection("the connection was closed")
    return responses
