"""The routes of `manor env`. They are never forwarded, which would send values between nodes unencrypted."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

import msgspec

from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.http.routes import Route
from manor.model.stored_env import PROJECT_BYTES_MAX, ClusterEnv, EnvEdit, ProjectEnv
from manor.verwalter.api.scopes import project_in_path
from manor.verwalter.api.sealed_transport import SYNC_BYTES_MAX, SealedTransport
from manor.verwalter.env_replica import EnvReplica, EnvTooLarge
from manor.verwalter.replica import ReplicationFailed


class EnvHandlers:
    def __init__(
        self, replica: EnvReplica, transport: SealedTransport[ClusterEnv], has_leader: Callable[[], bool]
    ) -> None:
        self._replica, self._transport, self._has_leader = replica, transport, has_leader

    def routes(self) -> tuple[Route, ...]:
        sync = partial(SealedTransport.respond, self._transport, self._replica)
        return (
            Route("GET", "/v1/projects/{project}/env", self._read, "d"),
            Route("POST", "/v1/projects/{project}/env/edit", self._edit, "d", PROJECT_BYTES_MAX, scope=project_in_path),
            Route("POST", "/v1/env/sync", sync, "c", body_bytes_max=SYNC_BYTES_MAX, json_body=False, changes=False),
        )

    async def _read(self, request: Request) -> ProjectEnv:
        project_in_path(request)
        project = request.parameters["project"]
        if not re.fullmatch("[a-z0-9][a-z0-9_-]{0,127}", project):
            raise HttpProblem(400, "a project's name consists of lowercase letters, digits, `-` and `_`")
        if not self._has_leader():  # a node that has just started may take itself for the whole cluster
            raise HttpProblem(503, "this node has no leader, so its variables may be outdated; see `manor status`")
        try:
            return await self._replica.read(project)
        except ReplicationFailed as error:
            raise HttpProblem(503, f"{error}; see `manor status`") from error

    async def _edit(self, request: Request) -> ProjectEnv:
        assert request.identity is not None
        try:
            entries = msgspec.json.decode(request.body, type=EnvEdit).entries
        except msgspec.MsgspecError as error:
            raise HttpProblem(400, f"invalid file or variable: {error}") from error
        present = await self._read(request)
        if not entries:
            return present
        try:
            self._replica.edit(request.parameters["project"], entries, request.identity.name)
            return await self._replica.read(request.parameters["project"])
        except EnvTooLarge as error:
            raise HttpProblem(400, str(error)) from error
        except ReplicationFailed as error:
            raise HttpProblem(503, f"{error}; the change may still take effect, so repeat it") from error
