"""DIRECTORY.tracked in an image: the paths in a copy of a checkout's directory that are under version control.

If the next release lacks such a path, someone has deleted it. Any other may just be absent from that checkout.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import Final

CONTENT_DIRECTORY: Final = "/.manor/mounts"  # in the image of a Compose service: its copies of the checkout's files
TRACKED_SUFFIX: Final = ".tracked"
TRACKED_BYTES_MAX: Final = 16 * 2**20


def format_tracked(files: Iterable[str]) -> str:
    """Return the list for these files and their directories: sorted digests, which are short and always ASCII."""
    paths = {str(path) for file in files for path in (file, *PurePosixPath(file).parents)}
    return " ".join(sorted(map(_digest, paths)))


def select_tracked(paths: Iterable[str], text: str) -> set[str]:
    """Return those paths that the list has."""
    digests = set(text.split())
    return {path for path in paths if _digest(path) in digests}


def _digest(path: str) -> str:
    return hashlib.blake2b(os.fsencode(path), digest_size=8).hexdigest()
