"""`POST /v1/recover`: give up lost members on one survivor, so that the survivors can elect a leader again."""

from __future__ import annotations

import logging

import msgspec

from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.model.responses import Ok
from manor.verwalter.election.node import Node

log = logging.getLogger(__name__)


class Recovery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: list[str]  # host names


def recover(node: Node, request: Request) -> Ok:
    try:
        lost = set(msgspec.convert(request.json(), Recovery).nodes)
    except msgspec.ValidationError as error:
        raise HttpProblem(400, f'expected {{"nodes": ["NAME"]}}: {error}') from error
    running = {node.identity.hostname, *node.membership.alive_hostnames(node.outside.now())}
    if alive := sorted(lost & running):
        raise HttpProblem(409, f"{alive[0]} is alive, as seen from {node.identity.hostname}")
    if node.election.leader is None:  # else enough survivors have had this request, and their schedule follows
        log.warning("members.given_up nodes=%s", ",".join(sorted(lost)))
        node.give_up(lost)
    return Ok()
