"""Parse and aggregate the multiprocess files of `prometheus_client`. No I/O; bad input raises `Malformed`.

    0      4    signed integer `used`: bytes in use, this header included
    8           entries one after the other:
                4        signed integer L
                L        JSON [METRIC, SAMPLE, {LABEL: VALUE, ...}, HELP]
                1 to 8   blanks, up to a multiple of 8
                8, 8     value, and time it was set (seconds since 1970, or 0), doubles

Entries are only appended, values change in place. So keys are parsed once, and afterwards a file is one read and a few
operations on arrays. Source: `mmap_dict.py` and `multiprocess.py` of prometheus_client. Files written
before version 0.18 have no time, and older ones have no HELP either.
"""

from __future__ import annotations

import json
import re
import struct
from array import array
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

import numpy as np

from manor.cantal.exposition import format_float
from manor.cantal.promql.arrays import Floats, Labels, Mask, Places
from manor.cantal.store.series import Metadata, labels_of

USED_BYTES_MAX: Final = 16 << 20
KEY_BYTES_MAX: Final = 4096
LABELS_MAX: Final = 32
NAME_BYTES_MAX: Final = 128
TEXT_BYTES_MAX: Final = 1024
HEADER_BYTES: Final = 8

FILE_NAME: Final = re.compile(r"(counter|summary|histogram|gauge_[a-z]+)_(.+)\.db")
_METRIC = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
_INTEGER = struct.Struct("=i")


class Malformed(ValueError):
    """The whole file cannot be used."""


class Mode(Enum):
    """How the values of several writers are aggregated."""

    SUM = "sum"
    BUCKET = "bucket"  # a sum, and then added up from the smallest `le` on
    LEAST = "min"
    MOST = "max"
    LATEST = "mostrecent"
    EACH = "all"


class Kind(NamedTuple):
    """The information encoded in a file's name."""

    type: str
    mode: Mode
    live: bool  # dead writers do not count
    writer: str  # its pid, or what the program chose instead


def kind_of(name: str) -> Kind | None:
    """None: this file is no business of ours."""
    found = FILE_NAME.fullmatch(name)
    if found is None:
        return None
    type_, _, mode = found[1].partition("_")
    if type_ != "gauge":
        return Kind(type_, Mode.SUM, False, found[2])
    live = mode.startswith("live")
    try:
        how = Mode(mode.removeprefix("live") or "all")
    except ValueError:
        return None
    return Kind(type_, how, live or how is Mode.EACH, found[2])


@dataclass
class Entries:
    """A file's index: the series of each value (-1 if refused), and its position."""

    kind: Kind
    used: int = HEADER_BYTES
    places: Places = field(default_factory=lambda: np.zeros(0, np.intp))
    offsets: Places = field(default_factory=lambda: np.zeros(0, np.intp))
    values: Floats = field(default_factory=lambda: np.zeros(0))
    times: Floats = field(default_factory=lambda: np.zeros(0))
    value_bytes: int = 16  # 8 in files without timestamps

    def gather(self, data: bytes) -> None:
        """Reread all values."""
        if len(self.offsets):
            doubles, index = np.frombuffer(data, np.float64, len(data) // 8), self.offsets // 8
            self.values = doubles[index]
            self.times = doubles[index + 1] if self.value_bytes == 16 else np.zeros(len(index))


def used_bytes(data: bytes) -> int:
    """How much of a file is in use. Raises Malformed."""
    if len(data) < _INTEGER.size:
        return HEADER_BYTES
    used = int(_INTEGER.unpack_from(data)[0])
    if used == 0:
        return HEADER_BYTES
    if not HEADER_BYTES <= used <= USED_BYTES_MAX:
        raise Malformed(f"says that {used} bytes are in use; expected 8 to {USED_BYTES_MAX}")
    return used


def new_entries(data: bytes, start: int, value_bytes: int = 16) -> list[tuple[bytes, int]]:
    """Keys from `start` on, and where their values are. Raises Malformed."""
    found, at = [], start
    while at < len(data):
        if at + _INTEGER.size > len(data):
            raise Malformed(f"an entry at byte {at} is cut off")
        length = int(_INTEGER.unpack_from(data, at)[0])
        value_at = (at + 4 + length) // 8 * 8 + 8
        if length <= 0 or value_at + value_bytes > len(data):
            raise Malformed(f"an entry at byte {at} has an impossible length")
        found.append((data[at + 4 : at + 4 + length], value_at))
        at = value_at + value_bytes
    return found


class BadKey(ValueError):
    """One entry that cannot be used; the others can."""


class Key(NamedTuple):
    metric: str
    sample: str
    labels: Mapping[str, str]
    help: str


def parse_key(data: bytes) -> Key:
    """Raises BadKey."""
    if len(data) > KEY_BYTES_MAX:
        raise BadKey(f"a key of {len(data)} bytes; {KEY_BYTES_MAX} are allowed")
    try:
        metric, sample, labels, *rest = json.loads(data)
        (help_,) = rest or [""]
    except (ValueError, TypeError, RecursionError) as error:
        raise BadKey("a key that is not a JSON list of metric, sample, labels and help") from error
    texts = (metric, sample, help_, *labels, *labels.values()) if isinstance(labels, dict) else (None,)
    if not all(isinstance(text, str) for text in texts):
        raise BadKey("a key whose parts are not strings")
    if len(labels) > LABELS_MAX:
        raise BadKey(f"`{sample[:80]}` has {len(labels)} labels; {LABELS_MAX} are allowed")
    for name, pattern in ((metric, _METRIC), (sample, _METRIC), *((label, _LABEL) for label in labels)):
        if len(name) > NAME_BYTES_MAX or not pattern.fullmatch(name) or name.startswith("__"):
            raise BadKey(f"`{name[:80]!a}` is not a valid metric or label name")
    if any(len(text.encode("utf-8", "replace")) > TEXT_BYTES_MAX for text in labels.values()):
        raise BadKey(f"`{sample}` has a label of more than {TEXT_BYTES_MAX} bytes")
    clean = {name: text.encode("utf-8", "replace").decode("utf-8") for name, text in labels.items()}
    return Key(metric, sample, clean, help_[:TEXT_BYTES_MAX])


def format_bucket_bound(bound: float) -> str:
    """Format `le` as `prometheus_client` exposes it: `1.0`, `2.5e+06`, `+Inf`. Importing the library costs memory."""
    if not np.isfinite(bound):
        return format_float(bound)
    return np.format_float_scientific(bound, trim="-") if bound >= 1e6 else repr(bound)


# -- several files as one ----------------------------------------------------------------------------------------------


class Merged:
    """The series of one directory. Values of files that will not change any more are kept in a base."""

    def __init__(self, admit: Callable[[Key], Labels | None]) -> None:
        """`admit` returns the local identity of a new series, or None to refuse it."""
        self.meanings: dict[str, Metadata] = {}
        self.labels: list[Labels] = []
        self._admit = admit
        self._members: dict[Mode, array[int]] = defaultdict(lambda: array("i"))  # places
        self._places: dict[Mode, dict[Labels, int]] = {}  # an index of them, built in ticks that find new entries
        self._buckets: dict[Labels, list[tuple[float, int]]] = defaultdict(list)  # by labels without `le`
        self._counts: list[tuple[list[int], int]] = []  # buckets in their order, place of the count
        self._base = _Totals(0)
        self._lost = _Totals(0)  # the part of the base that is in no file any more

    def learn(self, entries: Entries, data: bytes) -> list[str]:
        """Parse newly appended entries and return their individual errors. Raises Malformed."""
        problems = []
        places, offsets = [], []
        try:
            appended = new_entries(data, entries.used, entries.value_bytes)
        except Malformed:
            if entries.used > HEADER_BYTES:
                raise
            entries.value_bytes = 8  # the format has no version, but only one entry size can fit
            appended = new_entries(data, entries.used, entries.value_bytes)
        for raw, offset in appended:
            try:
                places.append(self._place(parse_key(raw), entries.kind))
            except BadKey as error:
                problems.append(str(error))
                places.append(-1)
            offsets.append(offset)
        entries.places = np.concatenate([entries.places, np.array(places, np.intp)])
        entries.offsets = np.concatenate([entries.offsets, np.array(offsets, np.intp)])
        entries.used = len(data)
        return problems

    def _place(self, key: Key, kind: Kind) -> int:
        mode = kind.mode
        if mode is Mode.EACH:
            key = key._replace(labels={**key.labels, "pid": kind.writer})
        if kind.type == "histogram" and "le" in key.labels:
            mode = Mode.BUCKET
            try:
                key = key._replace(labels={**key.labels, "le": format_bucket_bound(float(key.labels["le"]))})
            except ValueError as error:
                raise BadKey(f"`{key.sample}` has a bucket that is not a number") from error
        labels = self._admit(key)
        if labels is None:
            return -1
        family = key.sample if kind.type == "counter" else key.metric
        self.meanings.setdefault(family, Metadata(kind.type, key.help))
        if mode not in self._places:
            self._places[mode] = {self.labels[place]: place for place in self._members[mode]}
        place = self._places[mode].get(labels)
        if place is None:
            place = self._places[mode][labels] = self._new(labels)
            self._members[mode].append(place)
            if mode is Mode.BUCKET:
                self._add_bucket(key, labels, place)
        return place

    def _new(self, labels: Labels) -> int:
        self.labels.append(labels)
        return len(self.labels) - 1

    def _add_bucket(self, key: Key, labels: Labels, place: int) -> None:
        """Keep the buckets of a histogram in their order; the last one is also its count."""
        without = tuple(pair for pair in labels if pair[0] != "le")
        buckets = self._buckets[without]
        if not buckets:
            name = {"__name__": f"{key.metric}_count"}
            counted = labels_of(f"{key.metric}_count", {**dict(without), **name})
            self._counts.append(([], self._new(counted)))
            buckets.append((float("inf"), -len(self._counts)))  # where its list is; not a bucket
        order = self._counts[-buckets[0][1] - 1][0]
        buckets.append((float(key.labels["le"]), place))
        order[:] = [where for _, where in sorted(buckets[1:])]

    def fold(self, entries: Entries, *, lost: bool) -> None:
        """Fold a closed file's last values into the base, except for live-only gauges."""
        if entries.kind.live:
            return
        for base in (self._base, self._lost) if lost else (self._base,):
            base.grow(len(self.labels))
            base.take(entries)

    def forget_base(self) -> None:
        """Reset the base before all existing files are read again."""
        self._base = self._lost.copy()

    def total(self, files: list[Entries]) -> tuple[Floats, Mask]:
        """The value of each series, and which have one."""
        self._places.clear()
        self._base.grow(len(self.labels))
        totals = self._base.copy()
        for entries in files:
            totals.take(entries)
        for order, count in self._counts:
            upto = np.cumsum(np.where(totals.present[order], totals.values[order], 0.0))
            totals.values[order] = upto
            totals.values[count], totals.present[count] = upto[-1], totals.present[order].any()
        return totals.values, totals.present


class _Totals:
    """Values of all series of a directory, while files are added to them."""

    def __init__(self, size: int) -> None:
        self.values: Floats = np.zeros(size)
        self.times: Floats = np.zeros(size)
        self.present: Mask = np.zeros(size, bool)

    def grow(self, size: int) -> None:
        missing = size - len(self.values)
        if missing > 0:
            self.values = np.concatenate([self.values, np.zeros(missing)])
            self.times = np.concatenate([self.times, np.zeros(missing)])
            self.present = np.concatenate([self.present, np.zeros(missing, bool)])

    def copy(self) -> _Totals:
        other = _Totals(0)
        other.values, other.times, other.present = self.values.copy(), self.times.copy(), self.present.copy()
        return other

    def take(self, entries: Entries) -> None:
        """Add one file, in which no series is twice."""
        known = entries.places[: len(entries.values)] >= 0
        places, new = entries.places[: len(entries.values)][known], entries.values[known]
        old, there = self.values[places], self.present[places]
        match entries.kind.mode:
            case Mode.SUM | Mode.BUCKET:
                values = old + new
            case Mode.LEAST:
                values = np.where(there & ~(new < old), old, new)
            case Mode.MOST:
                values = np.where(there & ~(new > old), old, new)
            case Mode.LATEST:
                newer = ~there | (entries.times[known] > self.times[places])
                values = np.where(newer, new, old)
                self.times[places] = np.where(newer, entries.times[known], self.times[places])
            case Mode.EACH:
                values = new
        self.values[places] = values
        self.present[places] = True
