"""Every path below /v1 in one table: method, who may, which answer. Read this first.

A body may have 64 KiB (`http/limits.py`) where the route says nothing else.
"""

from __future__ import annotations

from dataclasses import dataclass

import aiohttp

from manor.http.routes import Route
from manor.http.service import Service
from manor.verwalter.api.actions import Acting, SigningIn
from manor.verwalter.api.forwarding import Cantal, Forwarding, blocking
from manor.verwalter.api.logs import ReadingLogs
from manor.verwalter.api.queries import Looking
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.scheduler.reports import REPORT_BYTES_MAX
from manor.verwalter.scheduler.rounds import Rounds
from manor.verwalter.storage import Storage


@dataclass(frozen=True, slots=True)
class Parts:
    """What handlers may look at and call."""

    node: Node
    rounds: Rounds
    deployer: Deployer
    storage: Storage
    service: Service
    peers: Peers
    session: aiohttp.ClientSession
    cantal_url: str


def routes(parts: Parts) -> tuple[Route, ...]:
    """Access: `-` everybody, viewer, operator, deployer, admin, a node with the cluster key."""
    node, rounds, deployer, storage = parts.node, parts.rounds, parts.deployer, parts.storage
    way = Forwarding(node, parts.peers)
    here, leader, leader_if_any = way.anywhere, way.by_leader, way.by_leader_if_any
    looking = Looking(node, rounds, deployer, storage)
    acting = Acting(node, rounds, deployer, storage, deployer.logs)
    logs = ReadingLogs(node, deployer.logs)
    signing_in = SigningIn(parts.service, lambda: node.settings.tls.cert is not None)
    cantal = Cantal(parts.session, parts.cantal_url)
    return (
        Route("GET", "/v1/health", lambda _request: {"ok": True}, "-"),
        Route("GET", "/v1/status", here(looking.status)),
        Route("GET", "/v1/nodes", leader_if_any(looking.nodes)),
        Route("GET", "/v1/roles", leader_if_any(looking.roles)),
        Route("GET", "/v1/election", here(looking.election)),
        Route("GET", "/v1/schedule", here(looking.download)),
        Route("GET", "/v1/schedules", here(blocking(looking.schedules))),
        Route("GET", "/v1/diff", here(blocking(looking.diff))),
        Route("GET", "/v1/variables", here(looking.variables)),
        Route("GET", "/v1/history", leader(blocking(looking.history))),
        Route("GET", "/v1/history/{id}", leader(blocking(looking.round))),
        Route("GET", "/v1/history/{id}/replay", leader(looking.replay)),
        Route("GET", "/v1/plan", leader(looking.plan)),
        Route("GET", "/v1/explain/{role}", leader(looking.explain)),
        Route("GET", "/v1/shadow/{name}", leader(looking.shadow)),
        Route("POST", "/v1/action", leader(acting.action), "o"),
        Route("GET", "/v1/actions", leader(lambda _request: rounds.actions.documents())),
        Route("POST", "/v1/render", here(acting.render), "o"),
        Route("POST", "/v1/forget_role", here(acting.forget_role), "o"),
        Route("POST", "/v1/restore", leader(blocking(acting.restore)), "a"),
        Route("POST", "/v1/resign", leader(acting.resign), "a"),
        Route("POST", "/v1/node_report", acting.node_report, "c", body_bytes_max=REPORT_BYTES_MAX),
        Route("GET", "/v1/logs/deployments", here(blocking(logs.deployments))),
        Route("GET", "/v1/logs/deployment/{id}", here(blocking(logs.deployment))),
        Route("GET", "/v1/logs/changes", here(blocking(logs.changes))),
        Route("GET", "/v1/logs/output/{role}", here(blocking(logs.output))),
        Route("GET", "/v1/audit", here(blocking(logs.audit)), "a"),
        Route("GET", "/v1/whoami", signing_in.whoami, "-"),
        Route("POST", "/v1/login", signing_in.log_in, "-"),
        Route("POST", "/v1/logout", signing_in.log_out, "-"),
        Route("GET", "/cantal/{path*}", cantal.answer),
        Route("POST", "/cantal/{path*}", cantal.answer, json_body=False, changes=False),
    )
