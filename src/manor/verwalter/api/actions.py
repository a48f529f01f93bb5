"""Handlers that change state: scheduler actions, rendering, restoring a schedule, resigning, login and logout."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any, Final

from manor.http.access import COOKIE, check_permission, login_cookie, port_cookie_name
from manor.http.errors import HttpProblem
from manor.http.limits import BODY_BYTES_MAX
from manor.http.message import Request, Response
from manor.http.service import Service
from manor.http.trust.tokens import PERMISSIONS, Identity
from manor.model.cluster_actions import AllowDomain
from manor.model.ingress.maintenance import PAGE_BYTES_MAX
from manor.model.limits import NODES_MAX, TOO_MANY_NODES
from manor.model.reports import BadReport
from manor.model.responses import ActionQueued, Caller, Ok, Restored
from manor.model.schedule import found_at
from manor.verwalter.api.forwarding import not_leader
from manor.verwalter.durability import wait_for_majority
from manor.verwalter.election.node import Node
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.render.logs import DeploymentLogs
from manor.verwalter.scheduler.actions import Answer, Ending, TooManyActions
from manor.verwalter.scheduler.rounds import Rounds
from manor.verwalter.storage import Storage

UNNAMED_USERS: Final = ("anonymous", "local")
ANSWER_WITHIN_S: Final = 120.0
ACTION_BYTES_MAX: Final = BODY_BYTES_MAX + 6 * PAGE_BYTES_MAX  # JSON takes up to six bytes for one of a page


class ActionHandlers:
    def __init__(self, node: Node, rounds: Rounds, deployer: Deployer, storage: Storage, logs: DeploymentLogs) -> None:
        self._node, self._rounds, self._deployer, self._storage, self._logs = node, rounds, deployer, storage, logs

    async def action(self, request: Request) -> Any:
        """Queue an action for the scheduler and wait for its result.

        Respond 200 with the scheduler's result, 204 without one, 503 if the action was lost, 504 on timeout.
        """
        document = request.json()
        if not isinstance(document, dict):
            raise HttpProblem(400, 'an action is an object, such as {"role": "site", "action": "restart"}')
        if AllowDomain.matches(document):
            check_permission(request.identity, "a")
        who = request.identity.name if request.identity is not None else "anonymous"
        if who not in UNNAMED_USERS:
            document = {**document, "by": who}
        known: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def tell(answer: Answer) -> None:
            refused = isinstance(answer.value, dict) and answer.value.get("ok") is False
            self._audit(who, document, "refused" if refused else answer.ending.value)
            if not known.done():  # the request may have timed out
                known.set_result(answer)

        try:
            id = self._rounds.actions.register(document, self._node.outside.wall_ms(), tell)
        except TooManyActions as error:
            raise HttpProblem(429, str(error)) from error
        self._rounds.wake("action")
        if request.query.get("wait") == "0":
            return Response(data=ActionQueued(registered=id), status=202)
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S):
                answer = await known
        except TimeoutError:
            raise HttpProblem(504, f"no round has succeeded yet; action {id} stays queued") from None
        is_applied = answer.ending is not Ending.LOST and found_at(answer.value, "ok") is not False
        if is_applied and not await wait_for_majority(self._node, self._rounds.reports):
            raise HttpProblem(504, self._describe_unconfirmed(), code="unconfirmed")
        match answer.ending:
            case Ending.ANSWERED:
                return answer.value
            case Ending.UNANSWERED:
                return Response(status=204, body=b"")
        raise HttpProblem(503, "this node is no longer the leader and the action was lost; send it again", code="lost")

    def _describe_unconfirmed(self) -> str:
        if "disk" in self._node.errors:
            cause = f"{self._node.identity.hostname} cannot write to its disk"
            return f"the action may not last, because {cause}; see `manor status`, and check its effect"
        return "no majority of the nodes has stored the action, so it may not last; check its effect"

    def _audit(self, who: str, document: dict[str, Any], result: str) -> None:
        try:
            shown = self._logs.audit_document(json.dumps(document).encode())
            self._logs.audit({"who": who, "document": shown, "result": result})
        except OSError as error:
            self._node.errors.set("disk", f"{error.filename or self._logs.directory}: {error.strerror}", "audit")

    def render(self, request: Request) -> Ok:
        document = request.json() if request.body else {}
        roles = document.get("roles") if isinstance(document, dict) else None
        right = roles is None or (isinstance(roles, list) and all(isinstance(name, str) for name in roles))
        if not isinstance(document, dict) or not right:
            raise HttpProblem(400, 'expected an empty body or {"roles": ["NAME"]}')
        unknown = [name for name in roles or () if name not in self._deployer.deployed]
        if unknown:
            known = ", ".join(sorted(self._deployer.deployed)) or "none"
            raise HttpProblem(404, f"no such role `{unknown[0]}` on this node; there are {known}")
        if roles is None and request.identity is not None and request.identity.is_limited:
            roles = list(filter(request.identity.covers, self._deployer.deployed))
        self._deployer.force(roles)
        return Ok()

    def forget_role(self, request: Request) -> Ok:
        document = request.json()
        role = document.get("role") if isinstance(document, dict) else None
        if not isinstance(role, str):
            raise HttpProblem(400, 'expected {"role": "NAME"}')
        if not self._deployer.forget_orphan(role):
            raise HttpProblem(404, f"`{role}` is not an orphaned role on this node")
        return Ok()

    def restore(self, request: Request) -> Restored:
        document = request.json()
        hash = document.get("hash") if isinstance(document, dict) else None
        found = self._storage.kept_schedule(hash) if isinstance(hash, str) and hash else None
        if found is None:
            raise HttpProblem(404, 'expected {"hash": "PREFIX"} of a schedule that is stored on the leader')
        if self._rounds.leadership is None:
            raise HttpProblem(503, "the leader has not started scheduling yet; try again in a few seconds")
        self._rounds.restore(found)
        return Restored(hash=found.hash, timestamp=found.timestamp)

    def resign(self, _request: Request) -> Ok:
        self._node.resign()
        return Ok()

    def node_report(self, request: Request) -> Ok:
        """Accept a follower's report; it is kept while this node is the leader."""
        node, identity = self._node, request.identity
        if not node.is_leader:
            raise not_leader(node)
        signer = identity.name if identity is not None and identity.role == "node" else None
        source = signer or request.remote
        try:
            id, is_new = self._rounds.reports.accept(request.body, signer, node.outside.wall_ms())
        except BadReport as error:
            node.errors.set_transient("nodes", str(error), source, node.outside.now())
            raise HttpProblem(400, str(error)) from error
        if id not in node.membership.known:
            self._rounds.reports.latest.pop(id, None)
            raise HttpProblem(403, f"{id} is not a known node of this cluster")
        if self._is_over_limit(id):
            del self._rounds.reports.latest[id]  # a node without a report gets no instances
            raise HttpProblem(400, TOO_MANY_NODES)
        node.errors.set("nodes", None, source)
        node.membership.hear(id, node.outside.now())
        if is_new:
            self._rounds.wake_for_report()
        return Ok()

    def _is_over_limit(self, id: str) -> bool:
        """Return whether the cluster is full without this node. Nodes with roles keep their places across elections."""
        members, envelope = self._node.membership.members, self._node.transport.last_known
        placed = envelope.data.get("nodes", {}) if envelope is not None else {}

        def has_roles(member: str) -> bool:
            return bool(placed.get(members[member].hostname, {}).get("roles"))

        if len(members) < NODES_MAX or has_roles(id):
            return False
        return 1 + sum(member in self._rounds.reports.latest or has_roles(member) for member in members) > NODES_MAX


class SessionHandlers:
    """Authentication for the web UI: exchanges a token for a cookie."""

    def __init__(self, service: Service, secure: Callable[[], bool]) -> None:
        self._service, self._secure = service, secure

    def whoami(self, request: Request) -> Caller:
        return _describe_caller(request.identity)

    async def log_in(self, request: Request) -> Response:
        """Exchange a token for a session cookie.

        With `per_port` the cookie is named after the port, so that clusters behind two tunnels keep their own.
        """
        document = request.json()
        token = document.get("token") if isinstance(document, dict) else None
        if not isinstance(token, str):
            raise HttpProblem(400, 'expected {"token": "NAME.SECRET"}')
        identity = await self._service.doorkeeper.sign_in(token, request.remote)
        name = port_cookie_name(request.headers) if document.get("per_port") else COOKIE
        cookie = login_cookie(token, secure=self._secure(), name=name)
        return Response(data=_describe_caller(identity), headers={"Set-Cookie": cookie})

    def log_out(self, request: Request) -> Response:
        name = port_cookie_name(request.headers)
        if f"{name}=" not in request.headers.get("Cookie", ""):
            name = COOKIE
        return Response(data=Ok(), headers={"Set-Cookie": login_cookie("", secure=self._secure(), name=name)})


def _describe_caller(identity: Identity | None) -> Caller:
    if identity is None:
        return Caller()
    acts_on = list(identity.roles_allowed) if "o" in PERMISSIONS[identity.role] else []
    return Caller(name=identity.name, role=identity.role, acts_on=acts_on)
