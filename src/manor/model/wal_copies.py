"""The message in which a node copies a database's newest WAL to a second node."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

RELAY_PATH: Final = "/v1/wal-relay"  # of the sender's own verwalter; the response is the name of the second node
COPY_PATH: Final = "/v1/wal-copies"
CHUNK_BYTES: Final = 2 << 20
DIRECTORY: Final = "wal-copies"  # in verwalter's storage; a copy is in SANDBOX/VOLUME/STREAM below it
HEADER_FILE: Final = "piece.json"

_Segment = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-F]{24}\Z")]


class WalChunk(msgspec.Struct, frozen=True, kw_only=True):
    volume: str
    stream: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    segment: _Segment
    offset: Annotated[int, msgspec.Meta(ge=0)]
    data: bytes
    first_segment: _Segment  # the repository has the earlier ones
    header: bytes  # describes the copy with this chunk; verwalter does not read it
