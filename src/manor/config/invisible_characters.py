"""Characters that look like a space, or like nothing, but are text to YAML. They come with pasted snippets."""

from __future__ import annotations

import re
from typing import Final

_SPACES: Final = "\xa0\u1680\u2000-\u200a\u202f\u205f\u3000"
_ZERO_WIDTH: Final = "\xad\u200b\u200e\u200f\u2060\ufeff"
INVISIBLE: Final = f"[{_SPACES}{_ZERO_WIDTH}]"
# In unquoted text, where a space would have been syntax. Between words such a character may be intended.
MISPLACED: Final = rf"(?:^-?|:){INVISIBLE}|{INVISIBLE}(?:$|#)"


def describe(character: str) -> str:
    """Name the character and the remedy."""
    import unicodedata

    remedy = "delete it" if character in _ZERO_WIDTH else "replace it with an ordinary space"
    return f"{unicodedata.name(character).lower()} (U+{ord(character):04X}) is not whitespace in YAML; {remedy}"


def with_ordinary_spaces(source: str) -> str:
    """Return the text as it appears in an editor."""
    return re.sub(INVISIBLE, lambda found: "" if found[0] in _ZERO_WIDTH else " ", source)
