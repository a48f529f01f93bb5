"""Delete a volume for a token with that right: the leader forgets it, and then each node deletes its own copy."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from manor.config.errors import ManorError
from manor.delivery.names import COMPONENT
from manor.http.access import check_permission, check_scope
from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.lithos.process_config import is_plain_name
from manor.model.cluster_actions import ForgetVolume
from manor.model.responses import Ok
from manor.model.schedule import found_at
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import users_of
from manor.trust.tokens import CLUSTER
from manor.verwalter.api.scopes import role_in_body
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.election.node import Node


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
        """Refuse a token that may not delete the volume.

        Volumes belong to a sandbox, so the token must cover every role in it.
        """
        token = request.identity
        if token is None or not token.deletes_volumes:
            raise HttpProblem(403, "deleting a volume needs a token with `--delete-volumes`")
        check_permission(token, "d")
        sandbox, _ = _volume(request)
        for owner in self._schedule().roles_in(sandbox) or [sandbox]:
            check_scope(token, owner)

    async def delete(self, request: Request) -> Ok:
        """Delete this node's copy. `?check=1` only shows that the token has the right."""
        if "check" in request.query:
            return Ok()
        sandbox, name = _volume(request)
        key, schedule = f"{sandbox}/{name}", self._schedule()
        if services := users_of(schedule, key):
            raise HttpProblem(409, f"{key} is used by {', '.join(services)}")
        if key in schedule.pins:
            raise HttpProblem(409, f"{key} still belongs to a node; delete it with `manor volumes remove`")
        if any(key in operation.volumes and not operation.has_ended for operation in schedule.operations.values()):
            raise HttpProblem(409, f"{key} is being moved, restored or loaded; see `manor volumes wait`")
        try:
            await asyncio.shield(self._delete(sandbox, name))
        except (ManorError, OSError) as error:
            raise HttpProblem(409, f"cannot delete {key}: {error}") from error
        return Ok()

    def _schedule(self) -> Schedule:
        if (envelope := self._node.transport.stable) is None:
            raise HttpProblem(503, "this node does not have the leader's schedule yet")
        return decode_schedule(envelope)


def _volume(request: Request) -> tuple[str, str]:
    key = found_at(request.json(), "volume")
    sandbox, _, name = (key if isinstance(key, str) else "").partition("/")
    if not (COMPONENT.fullmatch(sandbox) and is_plain_name(name)):
        raise HttpProblem(400, 'expected {"volume": "PROJECT/NAME"}')
    return sandbox, name
