"""This node's copy of the certificate state, which the leader synchronises with every follower."""

from __future__ import annotations

from pathlib import Path

import msgspec

from manor.verwalter.certificates.state import State, encode, merge
from manor.verwalter.replica import MergingReplica, Transport


class Replica(MergingReplica[State]):
    subject = "certificates"

    def __init__(self, path: Path, transport: Transport[State]) -> None:
        super().__init__(path, transport, State())

    def _merge(self, one: State, other: State) -> State:
        return merge(one, other)

    def _encode(self, state: State) -> bytes:
        return encode(state)

    def _decode(self, content: bytes) -> State:
        return msgspec.json.decode(content, type=State)
