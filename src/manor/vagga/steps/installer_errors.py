"""Tell why uv or pip has failed. Neither has an exit status or JSON for that, so their error lines decide."""

from __future__ import annotations

import re
from typing import Final

# A package's own output is indented further.
_ERROR_LINE: Final = re.compile(r"(?m)^ {0,2}(?:error:|ERROR:|cause:|Caused by:|\N{MULTIPLICATION SIGN}|[├╰]─▶) (.*)")
# These two match the start of a message, because the user's names follow.
_BUILD_FAILURE: Final = re.compile(
    "Failed to (download and )?build|Failed building|Could not build|The build backend"
    "|subprocess-exited|metadata-generation-failed"
)
_OTHER_CAUSE: Final = re.compile(
    "No solution found|Git operation failed|Failed to fetch|Hash mismatch|Couldn't parse|Distribution not found"
    "|No matching distribution|ResolutionImpossible|Invalid requirement|THESE PACKAGES DO NOT MATCH|git (clone|fetch) "
)


def is_build_failure(last_output: str) -> bool:
    """Return whether a package has failed to build, so that a compiler may help."""
    messages = _ERROR_LINE.findall(last_output)
    if not messages:
        return bool(last_output)  # a long build log follows them
    return any(map(_BUILD_FAILURE.match, messages)) and not any(map(_OTHER_CAUSE.match, messages))
