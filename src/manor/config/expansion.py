"""The limit on what small files can grow to, through variables and whatever else repeats their text."""

from __future__ import annotations

from typing import Final

from manor.config.dialect import MIB
from manor.config.errors import ConfigError, Position, Problem
from manor.config.nodes import CHARACTERS_OF_A_VALUE

CHARACTERS_MAX: Final = 32 * MIB


class ExpansionBudget:
    """Counts all that is made from one input. Spend before building, so that no input exhausts the memory."""

    def __init__(self) -> None:
        self._left = CHARACTERS_MAX

    def spend(self, at: Position, *, characters: int = 0, values: int = 0) -> None:
        """Raise ConfigError if the limit is exceeded. A value takes memory even if it is empty."""
        self._left -= characters + values * CHARACTERS_OF_A_VALUE
        if self._left < 0:
            cause = f"the values up to here exceed {CHARACTERS_MAX // MIB} MiB once they are expanded"
            raise ConfigError([Problem(at, f"{cause}; repeat less, or put large values in files")])

    def spend_on_copy(self, at: Position, data: object) -> None:
        """Spend what another use of nested mappings, lists and strings takes."""
        self.spend(at, characters=len(data) if isinstance(data, str) else 0, values=1)
        if isinstance(data, dict):
            self.spend(at, characters=sum(map(len, data)))
            data = list(data.values())
        for item in data if isinstance(data, list) else ():
            self.spend_on_copy(at, item)
