"""Encode and decode plan.json, which splits the routes as a stored schedule does."""

from __future__ import annotations

import msgspec

from manor.ingress.plan import IngressPlan
from manor.model.ingress.routes import Route, split_routes


class _Extension(msgspec.Struct):
    extended_routes: list[Route] = []


def encode_plan(plan: IngressPlan) -> bytes:
    plain, extended = split_routes(plan.routes)
    document = msgspec.to_builtins(msgspec.structs.replace(plan, routes=plain))
    return msgspec.json.encode(document | ({"extended_routes": extended} if extended else {}))


def decode_plan(text: bytes) -> IngressPlan:
    """Decode plan.json, including its extended routes. Raises MsgspecError."""
    plan, extension = msgspec.json.decode(text, type=IngressPlan), msgspec.json.decode(text, type=_Extension)
    return msgspec.structs.replace(plan, routes=[*plan.routes, *extension.extended_routes])
