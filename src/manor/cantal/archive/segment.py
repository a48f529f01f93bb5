"""The archive's file format. A segment holds up to two hours, with one section for each metric.

    8 bytes      magic; the last byte is the version
    4, 4 bytes   length and CRC-32 of the head, little endian
    head         `_Head` in MessagePack
    sections     each a `Section` in MessagePack, found and checked through the head

Only heads stay in memory. A query reads one section of each segment, and unpacks the blocks that hold its series.

A file of another version is skipped. A damaged file loses only its own two hours.
"""

from __future__ import annotations

import struct
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, TypeAlias

import msgspec
import numpy as np

from manor.cantal.archive.rollup import Rollup, project_of
from manor.cantal.compression import CorruptData, deflate, inflate, pack, unpack
from manor.cantal.promql.arrays import Floats, Labels, Places, Times

MAGIC: Final = b"CANTALA\x01"
_BLOCK_SERIES: Final = 256
_HEAD_BYTES_MAX: Final = 4 << 20
_FRONT = struct.Struct("<8sII")

Aspect: TypeAlias = Literal["last", "summary"]  # the matrices of a `Rollup`
LabelTests: TypeAlias = Sequence[tuple[str, Callable[[str], bool]]]


class _Head(msgspec.Struct, frozen=True):
    edges: list[int]  # ms since 1970; interval i is (edges[i], edges[i + 1]]
    sections: dict[str, tuple[int, int, int]]  # by metric: offset from the end of the head, length, CRC-32
    peers: list[str]  # the other nodes of the cluster at that time


class Section(msgspec.Struct, frozen=True):
    """An encoded `Rollup`. Labels are stored by column, so that a matcher tests each value once."""

    label_values: dict[str, list[str]]  # sorted by name; "" stands for a series without the label
    label_indexes: bytes  # names x series, uint32 little endian, zstd
    last: list[bytes]  # blocks of series, in the format of `compression.pack`
    summary: list[bytes]
    truncated: bool

    @classmethod
    def encode(cls, rollup: Rollup) -> Section:
        series = [dict(labels) for labels in rollup.labels]
        projects = [project_of(labels) for labels in series]
        order = sorted(range(len(series)), key=projects.__getitem__)  # a project's graph unpacks few blocks
        values: dict[str, dict[str, int]] = {name: {} for name in sorted(set().union(*series))}
        indexes = [
            [known.setdefault(series[row].get(name, ""), len(known)) for row in order] for name, known in values.items()
        ]
        blocks = [order[first : first + _BLOCK_SERIES] for first in range(0, len(order), _BLOCK_SERIES)]
        return cls(
            {name: list(known) for name, known in values.items()},
            deflate(np.array(indexes, "<u4").tobytes()),
            [_pack(rollup.last[rows]) for rows in blocks],
            [_pack(rollup.summary[rows]) for rows in blocks],
            rollup.truncated,
        )

    def decode(self) -> Rollup:
        rows, labels = self.select((), lambda _name: True)
        last = np.concatenate(list(self.read("last", rows)))
        summary = np.concatenate(list(self.read("summary", rows)))
        return Rollup(labels, last, summary, self.truncated)

    def select(self, tests: LabelTests, is_wanted: Callable[[str], bool]) -> tuple[Places, list[Labels]]:
        """Return the rows that pass the tests, with their wanted labels."""
        matrix = np.frombuffer(inflate(self.label_indexes), "<u4").reshape(len(self.label_values), -1)
        indexes = dict(zip(self.label_values, matrix, strict=True))
        matches = np.ones(matrix.shape[1], bool)
        for name, test in tests:
            passed = np.array([test(value) for value in self.label_values.get(name, [""])])
            matches &= passed[indexes.get(name, 0)]
        rows = matches.nonzero()[0]
        names = [name for name in indexes if is_wanted(name)]
        if not names:
            return rows, [()] * len(rows)
        pairs = [[(name, value) if value else None for value in self.label_values[name]] for name in names]
        columns = [map(pairs[place].__getitem__, indexes[name][rows].tolist()) for place, name in enumerate(names)]
        return rows, [tuple(filter(None, series)) for series in zip(*columns, strict=True)]

    def read(self, aspect: Aspect, rows: Places) -> Iterator[Floats]:
        """Yield these (ascending) rows, block by block."""
        blocks, places = np.divmod(rows, _BLOCK_SERIES)
        for number, block in enumerate(self.last if aspect == "last" else self.summary):
            wanted = places[blocks == number]
            if len(wanted):
                values, present = unpack(block)
                if present is not None:
                    values[~present] = np.nan
                yield values if len(wanted) == len(values) else values[wanted]


def _pack(values: Floats) -> bytes:
    absent = np.isnan(values)
    return pack(values, ~absent if absent.any() else None)


@dataclass(frozen=True, slots=True)
class Segment:
    """One file of the archive. Immutable: a segment that grows is replaced."""

    path: Path
    edges: Times
    peers: tuple[str, ...]
    sections: Mapping[str, tuple[int, int, int]]
    body_offset: int
    content: bytes | None = None  # the whole file, while it may differ from what is on disk

    @classmethod
    def encode(cls, path: Path, edges: Times, sections: Mapping[str, Section], peers: Sequence[str]) -> Segment:
        body = bytearray()
        places = {}
        for name, section in sections.items():
            encoded = msgspec.msgpack.encode(section)
            places[name] = (len(body), len(encoded), zlib.crc32(encoded))
            body += encoded
        head = msgspec.msgpack.encode(_Head(edges.tolist(), places, list(peers)))
        front = _FRONT.pack(MAGIC, len(head), zlib.crc32(head)) + head
        return cls(path, edges, tuple(peers), places, len(front), front + body)

    @classmethod
    def open(cls, path: Path) -> Segment:
        """Read a file's head. Raises OSError or CorruptData."""
        with path.open("rb") as file:
            front = file.read(_FRONT.size)
            if len(front) < _FRONT.size or not front.startswith(MAGIC):
                raise CorruptData("not a segment of this version")
            _, length, crc = _FRONT.unpack(front)
            encoded = file.read(min(length, _HEAD_BYTES_MAX))
        if not encoded or zlib.crc32(encoded) != crc:
            raise CorruptData("the checksum of its head is wrong")
        head = msgspec.msgpack.decode(encoded, type=_Head)
        peers = tuple(map(sys.intern, head.peers))
        return cls(path, np.array(head.edges, np.int64), peers, head.sections, _FRONT.size + length)

    @property
    def start(self) -> int:
        return int(self.edges[0])

    @property
    def end(self) -> int:
        return int(self.edges[-1])

    @property
    def size(self) -> int:
        return self.body_offset + sum(length for _, length, _ in self.sections.values())

    def section(self, name: str) -> Section | None:
        """Read a metric's section, if it has one. Raises OSError or CorruptData."""
        if name not in self.sections:
            return None
        offset, length, crc = self.sections[name]
        offset += self.body_offset
        if self.content is not None:
            encoded = self.content[offset : offset + length]
        else:
            with self.path.open("rb") as file:
                file.seek(offset)
                encoded = file.read(length)
        if zlib.crc32(encoded) != crc:
            raise CorruptData(f"the checksum of {name} is wrong")
        return msgspec.msgpack.decode(encoded, type=Section)
