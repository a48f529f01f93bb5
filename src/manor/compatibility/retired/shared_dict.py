"""Share a dict between live code and a released program, which expects another type of value in it.

The program gets a real dict, and may edit it at any depth. Live code gets a view that decodes what has changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping
from copy import deepcopy
from typing import Any, TypeVar

Current = TypeVar("Current")


class SharedDict(MutableMapping[str, Current]):
    """Live code's view of `released`."""

    def __init__(
        self, released: dict[str, Any], decode: Callable[[Any], Current], encode: Callable[[Current], Any]
    ) -> None:
        self.released = released
        self._decode = decode
        self._encode = encode
        # Each value in both forms. The current one may have fields that the released one lacks.
        self._last_seen: dict[str, tuple[Any, Current]] = {}

    def __getitem__(self, key: str) -> Current:
        released = self.released[key]
        if key not in self._last_seen or self._last_seen[key][0] != released:
            self._last_seen[key] = deepcopy(released), self._decode(released)
        return self._last_seen[key][1]

    def __setitem__(self, key: str, value: Current) -> None:
        self.released[key] = self._encode(value)
        self._last_seen[key] = deepcopy(self.released[key]), value

    def __delitem__(self, key: str) -> None:
        del self.released[key]
        self._last_seen.pop(key, None)

    def __iter__(self) -> Iterator[str]:
        return iter(self.released)

    def __len__(self) -> int:
        return len(self.released)
