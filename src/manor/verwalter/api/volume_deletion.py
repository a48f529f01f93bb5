"""Delete a volume: its node completes its backup, the leader forgets it, and then each node deletes its own copy."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from manor.config.errors import ManorError
from manor.delivery.names import COMPONENT
from manor.http.access import check_permission, check_scope
from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.lithos.process_config import is_plain_name
from manor.model.cluster_actions import ForgetVolume
from manor.model.responses import LastBackup, Ok
from manor.model.schedule import found_at
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import users_of
from manor.trust.tokens import CLUSTER
from manor.verwalter.api.scopes import role_in_body
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.election.node import Node

_RESPOND_WITHIN_S: Final = 2.0


class LastBackups:
    """Runs one backup of a volume at a time. It can outlast a request, which the client then repeats.

    A result only goes to requests with the `attempt` that started it: the volume may have been written to since.
    """

    def __init__(self, node: Node, back_up: Callable[[str, str], Awaitable[None]]) -> None:
        self._node = node
        self._back_up = back_up
        self._latest: dict[str, tuple[str, asyncio.Task[LastBackup]]] = {}  # by volume, with the attempt

    def scope(self, request: Request) -> None:
        """Check the token before a request is forwarded. `take` checks it again, with the schedule that it needs."""
        if request.identity is not None and request.identity.is_limited:
            _check_owners(Schedule() if self._node.transport.stable is None else _schedule(self._node), request)

    async def take(self, request: Request) -> LastBackup:
        sandbox, name = _volume(request)
        key = f"{sandbox}/{name}"
        attempt = found_at(request.json(), "attempt")
        if not isinstance(attempt, str):
            raise HttpProblem(400, "expected a random string as `attempt`")
        schedule = _schedule(self._node)
        self.scope(request)
        _require_unused(schedule, key)
        if key not in schedule.pins:
            raise HttpProblem(409, f"there is no volume {key}")
        self._latest = {volume: latest for volume, latest in self._latest.items() if volume in schedule.pins}
        started_by, task = self._latest.get(key, ("", None))
        if task is None or (task.done() and started_by != attempt):
            started_by = attempt
            task = asyncio.create_task(self._run(sandbox, name))
            self._latest[key] = attempt, task
        await asyncio.wait([task], timeout=_RESPOND_WITHIN_S)
        return task.result() if task.done() and started_by == attempt else LastBackup(running=True)

    async def _run(self, sandbox: str, name: str) -> LastBackup:
        try:
            await self._back_up(sandbox, name)
        except (ManorError, OSError) as error:
            return LastBackup(error=str(error))
        return LastBackup()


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
        if key in schedule.pins:
            raise HttpProblem(409, f"{key} still belongs to a node; delete it with `manor volumes remove`")
        if any(key in operation.volumes and not operation.has_ended for operation in schedule.operations.values()):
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
    if not (COMPONENT.fullmatch(sandbox) and is_plain_name(name)):
        raise HttpProblem(400, 'expected {"volume": "PROJECT/NAME"}')
    return sandbox, name
