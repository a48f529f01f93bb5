"""What changes something: actions for the scheduler, rendering, going back, resigning; and who is signed in."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import Any, Final

from manor.http.access import login_cookie
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.service import Service
from manor.verwalter.api.forwarding import not_leader
from manor.verwalter.election.node import Node
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.render.logs import DeploymentLogs
from manor.verwalter.scheduler.actions import Answer, Ending, TooManyActions
from manor.verwalter.scheduler.reports import BadReport
from manor.verwalter.scheduler.rounds import Rounds
from manor.verwalter.storage import Storage

NOBODY: Final = ("anonymous", "local")
ANSWER_WITHIN_S: Final = 120.0


class Acting:
    def __init__(self, node: Node, rounds: Rounds, deployer: Deployer, storage: Storage, logs: DeploymentLogs) -> None:
        self._node, self._rounds, self._deployer, self._storage, self._logs = node, rounds, deployer, storage, logs

    async def action(self, request: Request) -> Any:
        """200 with the scheduler's answer, 204 without one, 503 if it was lost, 504 after two minutes."""
        document = request.json()
        if not isinstance(document, dict):
            raise HttpProblem(400, 'an action is an object, such as {"role": "site", "action": "restart"}')
        _check_role(document, request)
        who = request.identity.name if request.identity is not None else "anonymous"
        if who not in NOBODY:
            document = {**document, "by": who}
        known: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def tell(answer: Answer) -> None:
            refused = isinstance(answer.value, dict) and answer.value.get("ok") is False
            self._audit(who, document, "refused" if refused else answer.ending.value)
            if not known.done():  # nobody waits any more
                known.set_result(answer)

        try:
            id = self._rounds.actions.register(document, self._node.outside.wall_ms(), tell)
        except TooManyActions as error:
            raise HttpProblem(429, str(error)) from error
        self._rounds.wake("action")
        if request.query.get("wait") == "0":
            return Response(data={"registered": id}, status=202)
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S):
                answer = await known
        except TimeoutError:
            raise HttpProblem(504, f"no round has succeeded yet; action {id} stays") from None
        match answer.ending:
            case Ending.ANSWERED:
                return answer.value
            case Ending.UNANSWERED:
                return Response(status=204, body=b"")
        raise HttpProblem(503, "this node leads no more; the action is lost, send it again", code="lost")

    def _audit(self, who: str, document: dict[str, Any], result: str) -> None:
        try:
            shown = self._logs.audit_document(json.dumps(document).encode())
            self._logs.audit({"who": who, "document": shown, "result": result})
        except OSError as error:
            self._node.errors.set("disk", f"{error.filename}: {error.strerror}", "audit")

    def render(self, request: Request) -> dict[str, bool]:
        document = request.json() if request.body else {}
        roles = document.get("roles") if isinstance(document, dict) else None
        right = roles is None or (isinstance(roles, list) and all(isinstance(name, str) for name in roles))
        if not isinstance(document, dict) or not right:
            raise HttpProblem(400, 'nothing, or {"roles": ["NAME"]} would be right')
        unknown = [name for name in roles or () if name not in self._deployer.deployed]
        if unknown:
            known = ", ".join(sorted(self._deployer.deployed)) or "none"
            raise HttpProblem(404, f"no such role `{unknown[0]}` on this node; there are {known}")
        self._deployer.force(roles)
        return {"ok": True}

    def forget_role(self, request: Request) -> dict[str, bool]:
        document = request.json()
        role = document.get("role") if isinstance(document, dict) else None
        if not isinstance(role, str):
            raise HttpProblem(400, '{"role": "NAME"} would be right')
        if not self._deployer.forget_orphan(role):
            raise HttpProblem(404, f"`{role}` is no orphaned role of this node")
        return {"ok": True}

    def restore(self, request: Request) -> dict[str, Any]:
        document = request.json()
        hash = document.get("hash") if isinstance(document, dict) else None
        found = self._storage.kept_schedule(hash) if isinstance(hash, str) and hash else None
        if found is None:
            raise HttpProblem(404, '{"hash": "BEGINNING"} of a schedule that is kept here would be right')
        if self._rounds.leadership is None:
            raise HttpProblem(503, "this leader runs no rounds yet; try again in a few seconds")
        self._rounds.restore(found)
        return {"ok": True, "hash": found.hash, "timestamp": found.timestamp}

    def resign(self, _request: Request) -> dict[str, bool]:
        self._node.resign()
        return {"ok": True}

    def node_report(self, request: Request) -> dict[str, bool]:
        """From another node; kept as long as this one leads."""
        node, identity = self._node, request.identity
        if not node.is_leader:
            raise not_leader(node)
        signer = identity.name if identity is not None and identity.role == "node" else None
        source = signer or request.remote
        try:
            id, is_new = self._rounds.reports.accept(request.body, signer, node.outside.wall_ms())
        except BadReport as error:
            node.errors.set("nodes", str(error), source)
            raise HttpProblem(400, str(error)) from error
        if id not in node.membership.known:
            self._rounds.reports.by_id.pop(id, None)
            raise HttpProblem(403, f"{id} is no known node of this cluster")
        node.errors.set("nodes", None, source)
        node.membership.hear(id, node.outside.now())
        if is_new:
            self._rounds.wake("report")
        return {"ok": True}


def _check_role(document: dict[str, Any], request: Request) -> None:
    """An operator may be limited to some of the cluster's roles."""
    role, identity = document.get("role"), request.identity
    if identity is None or "*" in identity.roles_allowed:
        return
    if not isinstance(role, str) or not any(fnmatchcase(role, pattern) for pattern in identity.roles_allowed):
        raise HttpProblem(403, f"`{identity.name}` may not act on the role `{role}`")


class SigningIn:
    """Who asks, and the cookie of the web pages."""

    def __init__(self, service: Service, secure: Callable[[], bool]) -> None:
        self._service, self._secure = service, secure

    def whoami(self, request: Request) -> dict[str, Any]:
        identity = request.identity
        return {"name": identity.name, "role": identity.role} if identity else {"name": None, "role": None}

    async def log_in(self, request: Request) -> Response:
        document = request.json()
        token = document.get("token") if isinstance(document, dict) else None
        if not isinstance(token, str):
            raise HttpProblem(400, '{"token": "NAME.SECRET"} would be right')
        identity = await self._service.doorkeeper.sign_in(token, request.remote)
        cookie = login_cookie(token, secure=self._secure())
        return Response(data={"name": identity.name, "role": identity.role}, headers={"Set-Cookie": cookie})

    def log_out(self, _request: Request) -> Response:
        return Response(data={"ok": True}, headers={"Set-Cookie": login_cookie("", secure=self._secure())})
