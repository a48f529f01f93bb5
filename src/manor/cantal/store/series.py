"""The series index: maps label sets to integer ids, and label matchers to series.

Ids of expired series are reused, after a grace period for running queries. Writers cache ids in a `Columns`, which
refreshes them whenever series have expired.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from manor.cantal.promql.arrays import Labels, Mask
from manor.cantal.promql.syntax import NAME, Matcher, Matching

Ids: TypeAlias = NDArray[np.int32]
NO_IDS: Final[Ids] = np.zeros(0, np.int32)
# This is returned in place of an id when the series limit is reached.
REFUSED: Final = -1
# An id is reused only after this many expiry rounds of two minutes each.
RESTING_ROUNDS: Final = 3
# The caches hold more matchers than a busy dashboard has, but no selection with more than this many ids.
REMEMBERED_MATCHERS_MAX: Final = 256
REMEMBERED_IDS_MAX: Final = 256


def distinct(ids: NDArray[Any]) -> Ids:
    """Sort and deduplicate non-negative values. Avoids `np.unique`, which imports masked arrays."""
    return np.flatnonzero(np.bincount(ids)).astype(np.int32)


class Metadata(NamedTuple):
    """The type and help text of a metric family."""

    # The type is `counter`, `gauge`, `histogram`, `summary` or `untyped`.
    type: str
    help: str = ""


def labels_of(name: str, pairs: Mapping[str, str] | None = None, /, **more: str) -> Labels:
    """Build a sorted label set, dropping empty values."""
    found = {NAME: sys.intern(name), **(pairs or {}), **more}
    return tuple(sorted((sys.intern(label), _text(text)) for label, text in found.items() if text))


def _text(text: str) -> str:
    """Replace invalid UTF-8, which file and cgroup names may contain."""
    return text if text.isascii() else text.encode("utf-8", "replace").decode()


# Most label values belong to a single series, which needs no array.
_Postings: TypeAlias = "int | array[int]"


def _listed(postings: _Postings | None) -> Sequence[int]:
    return (postings,) if isinstance(postings, int) else postings or ()


class SeriesTable:
    """Series by id and ids by labels. One writer, many readers."""

    def __init__(self, series_max: int, constant: Mapping[str, str] | None = None) -> None:
        """`constant` labels are on every series, whatever its source says."""
        # The generation is incremented whenever cached ids become invalid.
        self.generation = 0
        # Refused series are counted by reason, and stored ones by the owner of their quota.
        self.refused: Counter[str] = Counter()
        self.owned: Counter[Hashable] = Counter()
        self.meanings: dict[str, Metadata] = {}
        self._series_max = series_max
        self._constant = tuple((constant or {}).items())
        self._by_id: list[Labels | None] = []
        self._ids: dict[Labels, int] = {}
        self._owners: list[tuple[Hashable, ...]] = []
        self._period = np.ones(1024, np.int32)
        self._free: list[int] = []
        self._resting: deque[list[int]] = deque()
        # This inverted index maps a label's name and value to the ids of its series.
        self._having: dict[str, dict[str, _Postings]] = defaultdict(dict)
        self._remembered: dict[Matcher, tuple[tuple[int, int], Mask]] = {}
        self._selections: dict[tuple[Matcher, ...], tuple[tuple[int, int], Ids]] = {}
        # This counts all series that were ever added.
        self._grown = 0

    def __len__(self) -> int:
        return len(self._ids)

    @property
    def capacity(self) -> int:
        """All ids are below this number."""
        return len(self._by_id)

    def intern(self, labels: Labels, period: int = 1, owners: tuple[Hashable, ...] = ()) -> int:
        """The id of this series, a new one if need be; REFUSED if the table is full. `period` is in ticks."""
        labels = self._complete(labels)
        known = self._ids.get(labels)
        if known is None:
            if len(self._ids) >= self._series_max:
                self.refused["full"] += 1
                return REFUSED
            known = self._add(labels)
            self._owners[known] = owners
            if owners:
                self.owned.update(owners)
        self._period[known] = period
        return known

    def knows(self, labels: Labels) -> bool:
        return self._complete(labels) in self._ids

    def _complete(self, labels: Labels) -> Labels:
        """With the constant labels, each in its place."""
        for pair in self._constant:
            place = bisect_left(labels, pair)
            around = [labels[i][0] for i in (place - 1, place) if 0 <= i < len(labels)]
            if pair[0] in around:
                labels = tuple(one for one in labels if one[0] != pair[0])
                place = bisect_left(labels, pair)
            labels = (*labels[:place], pair, *labels[place:])
        return labels

    def _add(self, labels: Labels) -> int:
        labels = tuple(map(self._shared, labels))
        if self._free:
            new = self._free.pop()
            self._by_id[new] = labels
        else:
            new = len(self._by_id)
            self._by_id.append(labels)
            self._owners.append(())
            if new >= len(self._period):
                self._period = np.concatenate([self._period, np.ones(len(self._period), np.int32)])
        for name, text in labels:
            ids = self._having[name].get(text)
            if isinstance(ids, array):
                ids.append(new)
            else:
                self._having[name][text] = new if ids is None else array("i", (ids, new))
        self._grown += 1
        self._ids[labels] = new
        return new

    def _shared(self, pair: tuple[str, str]) -> tuple[str, str]:
        """Intern a label pair: most are shared by thousands of series."""
        having = _listed(self._having[pair[0]].get(pair[1]))
        labels = self._by_id[having[0]] if having else None
        return next((one for one in labels if one == pair), pair) if labels else pair

    def labels(self, ids: Iterable[int]) -> list[Labels]:
        return [self._by_id[i] or () for i in ids]

    def periods(self, ids: Ids) -> NDArray[np.int32]:
        """The sample interval of each series, in ticks."""
        return self._period.take(ids)

    def matching(self, matchers: Sequence[Matcher]) -> Ids:
        """The ids of all series that match, ascending. Short lists are cached until the set of series changes."""
        key, state = tuple(matchers), (self.generation, self._grown)
        known = self._selections.get(key)
        if known is not None and known[0] == state:
            return known[1].copy()
        ids = self._intersect(matchers)
        if len(ids) <= REMEMBERED_IDS_MAX:
            if len(self._selections) >= REMEMBERED_MATCHERS_MAX:
                self._selections.clear()
            self._selections[key] = state, ids.copy()
        return ids

    def _intersect(self, matchers: Sequence[Matcher]) -> Ids:
        found: Mask | None = None
        for matcher in matchers:
            mask = self._mask(matcher)
            if found is not None:
                width = min(len(found), len(mask))
                mask = found[:width] & mask[:width]
            found = mask
        if found is None:
            found = self._all()
        return found.nonzero()[0].astype(np.int32)

    def _all(self) -> Mask:
        return np.fromiter((one is not None for one in list(self._by_id)), bool)

    def _mask(self, matcher: Matcher) -> Mask:
        """Each matcher tests each label value once; results are cached until the set of series changes."""
        state = (self.generation, self._grown)
        known = self._remembered.get(matcher)
        if known is not None and known[0] == state:
            return known[1]
        test = matcher.test()
        having = self._having.get(matcher.name, {})
        if matcher.how is Matching.EQUAL and matcher.text:
            lists = [having.get(matcher.text)]
            positive = True
        else:
            # A series without the label is matched as if its value were empty.
            positive = not test("")
            lists = [ids for text, ids in list(having.items()) if test(text) is positive]
        mask = np.zeros(len(self._by_id), bool) if positive else self._all()
        matched = array("i")
        for ids in lists:
            matched.extend(_listed(ids))
        places = np.frombuffer(matched, np.int32)
        mask[places[places < len(mask)]] = positive
        if len(self._remembered) >= REMEMBERED_MATCHERS_MAX:
            self._remembered.clear()
        self._remembered[matcher] = (state, mask)
        return mask

    def texts(self, name: str) -> list[str]:
        """Return all values of a label."""
        return list(self._having.get(name, ()))

    def label_names(self) -> list[str]:
        return list(self._having)

    def values_among(self, name: str, selected: Mask) -> Iterator[str]:
        """Yield the values that a label has on the selected series. `selected` is indexed by id."""
        flags, size = selected.data, len(selected)
        for value, ids in self._having.get(name, {}).copy().items():
            if any(one < size and flags[one] for one in _listed(ids)):
                yield value

    def cardinalities(self, name: str) -> dict[str, int]:
        """Return the number of series for each value of a label."""
        return {value: len(_listed(ids)) for value, ids in self._having.get(name, {}).copy().items()}

    def forget(self, ids: Iterable[int]) -> None:
        """Remove series that no longer have samples."""
        gone = set(ids)
        touched: dict[tuple[str, str], None] = {}
        for one in gone:
            labels = self._by_id[one]
            if labels is None:
                continue
            touched.update(dict.fromkeys(labels))
            self._by_id[one] = None
            del self._ids[labels]
            for owner in self._owners[one]:
                self.owned[owner] -= 1
                if not self.owned[owner]:
                    del self.owned[owner]
        for name, text in touched:
            left = array("i", (i for i in _listed(self._having[name][text]) if i not in gone))
            if left:
                self._having[name][text] = left
            else:
                del self._having[name][text]
        self._resting.append(list(gone))
        if len(self._resting) > RESTING_ROUNDS:
            self._free += self._resting.popleft()
        self.generation += 1


class Columns:
    """A fixed list of series with their cached ids."""

    def __init__(self, labels: Sequence[Labels], period: int = 1, owners: tuple[Hashable, ...] = ()) -> None:
        self.labels = tuple(labels)
        self._period = period
        self._owners = owners
        self._generation = -1
        self._ids: Ids = NO_IDS

    def ids(self, table: SeriesTable) -> Ids:
        """One id per series, REFUSED if over the limit. The array is reused until a series is evicted."""
        if self._generation != table.generation:
            found = (table.intern(labels, self._period, self._owners) for labels in self.labels)
            self._ids = np.fromiter(found, np.int32, len(self.labels))
            self._generation = table.generation
        return self._ids


class JoinedColumns(Columns):
    """A concatenation of `Columns`, which keep their own caches."""

    def __init__(self, parts: Sequence[Columns]) -> None:
        super().__init__(())
        self._parts = parts

    def ids(self, table: SeriesTable) -> Ids:
        if self._generation != table.generation:
            self._ids = np.concatenate([NO_IDS, *(part.ids(table) for part in self._parts)])
            self._generation = table.generation
        return self._ids
