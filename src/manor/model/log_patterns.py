"""The patterns of `manor logs --grep`: those of `grep -E`, matched by RE2 in time that is linear in the text."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from typing import Final

from manor.config.errors import ManorError, shortened

_MEMORY_BYTES: Final = 2**20
_SPECIAL: Final = re.compile(r"[\\.\[(){|*+?^$]")
_BRACKETS_OR_ESCAPE: Final = re.compile(r"\[\^?\]?(?:\[:\w+:\]|[^\]])*+\]|\\.")
# People write these for plain `grep`. As literal characters, they would find nothing, which reads as no errors.
_OF_PLAIN_GREP: Final = {r"\|": "|", r"\<": r"\b", r"\>": r"\b"}


class BadPattern(ManorError):
    """A pattern has a syntax error, or is too large."""

    exit_status = 2


def is_plain_text(pattern: str) -> bool:
    return _SPECIAL.search(pattern) is None


@functools.lru_cache(maxsize=4)
def compile_pattern(pattern: str, ignore_case: bool) -> Callable[[str], bool]:
    """Return a function that tells whether a line of a text matches. Raises BadPattern."""
    # This library is installed only on Linux, and costs a node memory.
    import re2

    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    options.case_sensitive = not ignore_case
    options.max_mem = _MEMORY_BYTES
    try:
        compiled = re2.compile("(?m)" + _BRACKETS_OR_ESCAPE.sub(_translate, pattern), options)
    except re2.error as error:
        cause = shortened(error.args[0].decode(errors="replace").replace("(?m)", ""))
        raise BadPattern(f"invalid pattern: {cause}; to search for plain text, add -F") from None
    return lambda text: compiled.search(text) is not None


def _translate(match: re.Match[str]) -> str:
    return _OF_PLAIN_GREP.get(match[0], match[0])
