"""Delete a volume: its node completes its backup, the leader forgets it, and then each node deletes its own copy.

The backup cannot wait for the deletion of the files, because a forgotten volume has no identity and no attached image.
Its failure is only logged, so `manor` first requests the same backup with `POST /v1/last_backup`. Nodes forward the
right to delete under the cluster key, so a compromised node can delete unused volumes too.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, NamedTuple

from msgspec.json import decode, encode

from manor.config.errors import ManorError
from manor.http.access import check_permission, check_scope
from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.message import Request, Response
from manor.http.routes import Handler
from manor.http.trust.tokens import CLUSTER
from manor.model.cluster_actions import ForgetVolume
from manor.model.names import is_volume_key
from manor.model.path_names import COMPONENT
from manor.model.responses import LastBackup, Ok
from manor.model.schedule import found_at
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import users_of
from manor.model.volumes.node_copies import node_of_copy, shared_name
from manor.model.volumes.operation import running_on
from manor.verwalter.api.forwarding import call
from manor.verwalter.api.scopes import role_in_body
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.election.node import Node

_log = logging.getLogger(__name__)

_RESPOND_WITHIN_S: Final = 2.0
_HOLD_ACTION_S: Final = 60.0


class _Run(NamedTuple):
    attempt: str | None
    generation: int
    task: asyncio.Task[LastBackup]


class LastBackups:
    """Runs one backup of a volume at a time. It can outlast a request, which the client then repeats.

    A new `attempt` starts a new backup. A request without one gets the latest, unless the volume has been used since.
    """

    def __init__(self, node: Node, back_up: Callable[[str, str], Awaitable[None]]) -> None:
        self._node = node
        self._back_up = back_up
        self._latest: dict[str, _Run] = {}  # by volume

    def scope(self, request: Request) -> None:
        """Check the token before a request is forwarded. `take` checks it again, with the schedule that it needs."""
        if request.identity is not None and request.identity.is_limited:
            _check_owners(Schedule() if self._node.transport.stable is None else _schedule(self._node), request)

    async def take(self, request: Request) -> LastBackup:
        sandbox, name = _volume(request)
        key = f"{sandbox}/{name}"
        attempt = found_at(request.json(), "attempt")
        if not isinstance(attempt, str | None):
            raise HttpProblem(400, "expected a random string as `attempt`")
        schedule = _schedule(self._node)
        self.scope(request)
        _require_unused(schedule, key)
        if key not in schedule.all_pins:
            raise HttpProblem(409, f"there is no volume {key}")
        run = self._latest.get(key)
        if run is None or (run.task.done() and attempt not in (None, run.attempt)):
            task = asyncio.create_task(self._run(sandbox, name))
            run = self._latest[key] = _Run(attempt, schedule.all_pins[key].generation, task)
        await asyncio.wait([run.task], timeout=_RESPOND_WITHIN_S)
        return run.task.result() if run.task.done() and attempt in (None, run.attempt) else LastBackup(running=True)

    def drop_outdated(self) -> None:
        """Forget the backups of volumes that the new schedule uses, replaces or lacks."""
        for key, run in list(self._latest.items()):
            schedule = _schedule(self._node)
            if (
                key not in schedule.all_pins
                or schedule.all_pins[key].generation != run.generation
                or users_of(schedule, key)
            ):
                del self._latest[key]

    async def _run(self, sandbox: str, name: str) -> LastBackup:
        try:
            await self._back_up(sandbox, name)
        except (ManorError, OSError) as error:
            return LastBackup(error=str(error))
        return LastBackup()


def after_last_backup(node: Node, take: Handler, action: Handler) -> Handler:
    """Wrap the leader's handler of actions, so that no volume is forgotten before its node has tried a last backup.

    `take` handles `/v1/last_backup` on any node. A failure does not stop the deletion: a client that would rather keep
    the volume requests the backup itself, and its result is then used here too.
    """

    async def handle(request: Request) -> object:
        if ForgetVolume.matches(request.json()) and isinstance(key := found_at(request.json(), "volume"), str):
            schedule = _schedule(node)
            if key in schedule.pins and not users_of(schedule, key):
                backup = await _await_backup(take, request, key, schedule.pins[key].host)
                if backup.running:
                    raise HttpProblem(503, f"the last backup of {key} is still running; send the action again")
                if backup.error is not None:
                    _log.warning("volume.last_backup_failed volume=%s error=%r", key, backup.error)
        return await call(action, request)

    return handle


async def _await_backup(take: Handler, action: Request, key: str, host: str) -> LastBackup:
    """Request a volume's backup on behalf of the action's sender, and return its state after at most a minute."""
    request = replace(
        action,
        path="/v1/last_backup",
        query={"node": host},
        format=Format.JSON,
        headers={"Content-Type": "application/json"},
        body=encode({"volume": key}),
    )
    deadline = time.monotonic() + _HOLD_ACTION_S
    while True:
        try:
            backup: LastBackup | Response = await call(take, request)
            if isinstance(backup, Response):  # of another node
                if backup.status != 200:
                    raise HttpProblem(backup.status, (backup.body or b"").decode(errors="replace").strip())
                backup = decode(backup.body or b"", type=LastBackup)
            is_pending = backup.running
        except HttpProblem as problem:
            backup = LastBackup(error=str(problem))
            is_pending = problem.status == 409  # that node has an earlier schedule
        if not is_pending or time.monotonic() > deadline:
            return backup
        await asyncio.sleep(0.2)


class VolumeDeletion:
    def __init__(self, node: Node, delete: Callable[[str, str], Awaitable[None]]) -> None:
        self._node = node
        self._delete = delete

    def action_scope(self, request: Request) -> None:
        """Check the token's scope for `/v1/action`.

        Of the cluster's actions, a limited token may at most forget its own volume.
        """
        if request.identity is None or not request.identity.is_limited:
            return
        if ForgetVolume.matches(request.json()) and not request.identity.covers(CLUSTER):
            self.scope(request)
        else:
            role_in_body(request)

    def scope(self, request: Request) -> None:
        """Refuse a token that may not delete the volume."""
        token = request.identity
        if token is None or not token.deletes_volumes:
            raise HttpProblem(403, "deleting a volume needs a token with `--delete-volumes`")
        check_permission(token, "d")
        _check_owners(_schedule(self._node), request)

    async def delete(self, request: Request) -> Ok:
        """Delete this node's copy. `?check=1` only shows that the token has the right."""
        if "check" in request.query:
            return Ok()
        sandbox, name = _volume(request)
        key = f"{sandbox}/{name}"
        schedule = _schedule(self._node)
        _require_unused(schedule, key)
        if key in schedule.pins or node_of_copy(key):
            raise HttpProblem(409, f"{key} still belongs to a node; delete it with `manor volumes remove`")
        if running_on([key, *(copy for copy in schedule.all_pins if shared_name(copy) == key)], schedule.operations):
            raise HttpProblem(409, f"{key} is being moved, restored or loaded; see `manor volumes wait`")
        try:
            await asyncio.shield(self._delete(sandbox, name))
        except (ManorError, OSError) as error:
            raise HttpProblem(409, f"cannot delete {key}: {error}") from error
        return Ok()


def _check_owners(schedule: Schedule, request: Request) -> None:
    """Refuse a token that does not cover every role in the volume's sandbox."""
    sandbox, _ = _volume(request)
    for owner in schedule.roles_in(sandbox) or [sandbox]:
        check_scope(request.identity, owner)


def _require_unused(schedule: Schedule, key: str) -> None:
    if services := users_of(schedule, key):
        raise HttpProblem(409, f"{key} is used by {', '.join(services)}")


def _schedule(node: Node) -> Schedule:
    if (envelope := node.transport.stable) is None:
        raise HttpProblem(503, "this node does not have the leader's schedule yet")
    return decode_schedule(envelope)


def _volume(request: Request) -> tuple[str, str]:
    key = found_at(request.json(), "volume")
    sandbox, _, name = (key if isinstance(key, str) else "").partition("/")
    if not (COMPONENT.fullmatch(sandbox) and is_volume_key(f"{sandbox}/{name}")):
        raise HttpProblem(400, 'expected {"volume": "PROJECT/NAME"}')
    return sandbox, name
