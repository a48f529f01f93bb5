"""Wire format of node-to-node queries: a stateless request and its response.

Both are CBOR maps, compressed when large. With a cluster key, requests are signed and responses encrypted. An invalid
response only marks its node as missing.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, TypeVar

import msgspec
import numpy as np

from manor.cantal.compression import CorruptData, deflate, inflate, pack, unpack
from manor.cantal.promql.arrays import Labels, Samples, Vector

T = TypeVar("T")

VERSION: Final = 1
PATH: Final = "/v1/node/query"
CONTENT_TYPE: Final = "application/cbor"
PACKED_ABOVE_BYTES: Final = 4096
QUESTION_BYTES_MAX: Final = 1 << 20
ANSWER_BYTES_MAX: Final = 64 << 20
UNPACKED_BYTES_MAX: Final = 256 << 20
ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"


class QueryPart(msgspec.Struct, frozen=True):
    """A PromQL subexpression and the steps at which to evaluate it."""

    text: str
    start: int
    end: int
    step: int

    @property
    def steps(self) -> int:
        return (self.end - self.start) // self.step + 1


class NodeRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request from one node to another. Times are in ms."""

    kind: str  # steps, samples, series, metadata, processes, targets, alerts
    parts: tuple[QueryPart, ...] = ()
    lookback: int | None = None
    subquery_step: int = 2_000
    now: int = 0  # the requester's clock
    time_left: int = 10_000  # remaining timeout
    relay: tuple[str, ...] = ()  # ids of members to forward the request to
    limit: int = 0
    version: int = VERSION
    # With `series`: only this label's values are needed, or with "" only label names.
    label: str | None = None
    payload: bytes = b""  # of `alerts`
    needs_archive: bool = False  # the query reaches further back than raw samples do


class Table(msgspec.Struct, frozen=True):
    """An encoded vector or matrix: a string table, label sets as indexes into it, and compressed values."""

    texts: tuple[str, ...]
    series: tuple[tuple[int, ...], ...]  # name, text, name, text ...
    unnamed: bytes
    values: bytes  # empty: no series
    times: tuple[int, ...] = ()  # of samples


class Missing(msgspec.Struct, frozen=True):
    """A node whose data is missing from a result."""

    id: str
    name: str
    state: str
    reason: str


class NodeResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response of one node, or of a relay for its group."""

    parts: tuple[tuple[Table, ...], ...] = ()
    data: Any = None  # for non-PromQL requests
    missing: tuple[Missing, ...] = ()
    warnings: tuple[str, ...] = ()
    infos: tuple[str, ...] = ()
    error: tuple[str, str] | None = None  # type and text
    has_archive: bool = False


class TargetStatus(msgspec.Struct, frozen=True):
    """A scrape target, or a node's built-in collector."""

    labels: dict[str, str]
    url: str
    interval_s: float
    timeout_s: float
    last_scrape: tuple[float, float] | None  # Unix time and duration
    last_error: str
    metadata: dict[str, tuple[str, str]]  # type and help by family


DATA: Final = {
    "series": list[Labels],
    "metadata": dict[str, tuple[str, str]],
    "processes": dict[str, Any],
    "targets": list[TargetStatus],
    "alerts": bytes,
}


@dataclass(frozen=True, slots=True)
class DecodedResponse:
    """A decompressed and validated response."""

    answer: NodeResponse
    vectors: list[Vector]  # one per requested part
    samples: list[tuple[list[Labels], Samples]]


def encode(message: msgspec.Struct) -> bytes:
    import cbor2  # deferred: a standalone agent sends no messages

    plain = cbor2.dumps(msgspec.to_builtins(message, builtin_types=(bytes,)), canonical=True)
    return deflate(plain) if len(plain) > PACKED_ABOVE_BYTES else plain


def decode_request(data: bytes) -> NodeRequest:
    """Raises CorruptData."""
    return _decoded(data, QUESTION_BYTES_MAX * 16, NodeRequest)


def decode_response(data: bytes) -> NodeResponse:
    """Raises CorruptData."""
    return _decoded(data, UNPACKED_BYTES_MAX, NodeResponse)


def _decoded(data: bytes, most: int, kind: type[T]) -> T:
    from manor.http.trust.plain_cbor import decode_plain

    plain = inflate(data, most) if data.startswith(ZSTD_MAGIC) else data
    try:
        return msgspec.convert(decode_plain(plain), kind)
    except Exception as error:  # the decoder raises many types on bad input
        raise CorruptData(f"malformed message: {error}") from error


def table_of(vector: Vector) -> Table:
    """Encode a vector."""
    texts, series = _numbered(vector.labels)
    values = b""
    if vector.values.size:
        values = pack(np.ascontiguousarray(vector.values), None if vector.present.all() else vector.present)
    return Table(texts, series, np.packbits(vector.unnamed).tobytes(), values)


def unpack_response(answer: NodeResponse, question: NodeRequest) -> DecodedResponse:
    """Decompress a response and validate it against the request. Raises CorruptData."""
    found = DecodedResponse(answer, [], [])
    if answer.error is not None:
        return found
    room = UNPACKED_BYTES_MAX
    try:
        if question.kind == "steps":
            for part, (table,) in zip(question.parts, answer.parts, strict=True):
                found.vectors.append(_vector(table, part.steps, room))
                room -= found.vectors[-1].values.nbytes
        elif question.kind == "samples":
            for _, tables in zip(question.parts, answer.parts, strict=True):
                for table in tables:
                    found.samples.append(_samples(table, room))
                    room -= found.samples[-1][1].values.nbytes
        else:
            msgspec.convert(answer.data, DATA[question.kind])
    except (ValueError, IndexError, msgspec.ValidationError) as error:
        raise CorruptData(f"invalid response: {error}") from error
    return found


def _vector(table: Table, steps: int, most: int) -> Vector:
    labels = _labels(table)
    if not table.values:
        return Vector([], np.zeros((0, steps)), np.zeros((0, steps), bool), np.zeros(0, bool))
    values, present = unpack(table.values, most)
    if values.shape != (len(labels), steps):
        raise CorruptData(f"{values.shape} values for {len(labels)} series at {steps} steps")
    unnamed = np.unpackbits(np.frombuffer(table.unnamed, np.uint8), count=len(labels)).astype(bool)
    return Vector(labels, values, np.ones(values.shape, bool) if present is None else present, unnamed)


def tables_of(labels: list[Labels], blocks: list[Samples]) -> tuple[Table, ...]:
    """Encode raw samples, one table per block of series."""
    found, first = [], 0
    for block in blocks:
        texts, series = _numbered(labels[first : first + len(block.values)])
        first += len(block.values)
        if block.values.size:
            packed = pack(np.ascontiguousarray(block.values), block.present)
            found.append(Table(texts, series, b"", packed, tuple(block.times.tolist())))
    return tuple(found)


def _samples(table: Table, most: int) -> tuple[list[Labels], Samples]:
    labels, (values, present) = _labels(table), unpack(table.values, most)
    if values.shape != (len(labels), len(table.times)):
        raise CorruptData(f"{values.shape} values for {len(labels)} series at {len(table.times)} ticks")
    return labels, Samples(np.array(table.times, np.int64), values, present)


def _numbered(labels: Any) -> tuple[tuple[str, ...], tuple[tuple[int, ...], ...]]:
    texts: dict[str, int] = {}
    series = tuple(tuple(texts.setdefault(text, len(texts)) for pair in one for text in pair) for one in labels)
    return tuple(texts), series


def _labels(table: Table) -> list[Labels]:
    pairs = [[table.texts[number] for number in numbers] for numbers in table.series]
    return [tuple(zip(one[::2], one[1::2], strict=True)) for one in pairs]
