"""File owners and modes of a delivered OCI image.

verwalter is not root, so it cannot apply them to the tree that it receives. It lists them in `.manor-attributes` at the
top of the tree, and lithos applies them in an overlay layer. Each line is `MODE UID:GID PATH`, sorted by path.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from manor.config.files import decode_text
from manor.image_delivery.layers import LAYER_FILE
from manor.model.delivery_errors import ImageMalformed
from manor.model.file_attributes import Attributes
from manor.model.path_names import escape_path, is_relative_path, unescape_path

ATTRIBUTES_FILE: Final = ".manor-attributes"
FILE_BYTES_MAX: Final = 64 * 1024 * 1024  # always smaller than its manifest
OCI_CONFIG: Final = "config/image.yaml"

_WRITABLE_ROOT: Final = re.compile(rb"""\bwritable[-_]root["']?\s*:""")


def uses_attributes(root: Path) -> bool:
    """Whether owners and modes can matter to an image: it is a layer, or has an OCI config or a writable root."""
    return any(os.path.lexists(root / name) for name in (LAYER_FILE, OCI_CONFIG)) or _names_writable_root(root)


def _names_writable_root(root: Path) -> bool:
    """Search the image's configs as text, because this package does not know lithos' format."""
    for file in root.glob("config/*.yaml"):
        # lithos reports unreadable configs.
        with contextlib.suppress(OSError):
            if file.is_file() and _WRITABLE_ROOT.search(file.read_bytes()):
                return True
    return False


def format_attributes(entries: Iterable[tuple[bytes, Attributes]]) -> bytes:
    return b"".join(b"%b %b\n" % (bytes(attributes), escape_path(path)) for path, attributes in entries)


def read_attributes(root: Path) -> dict[bytes, Attributes]:
    """Return an image's non-default attributes by relative path, parents first. Raises ImageMalformed.

    The file is untrusted input: no path contains `..`, but callers must not follow symlinks along one.
    """
    file = root / ATTRIBUTES_FILE
    try:
        status = file.lstat()
        if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
            raise ImageMalformed(f"{file}:1:1: expected a regular file of at most {FILE_BYTES_MAX >> 20} MiB")
        with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as opened:
            text = decode_text(opened.read(status.st_size) or b"", "surrogateescape")
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise ImageMalformed(f"{file}: {error.strerror}") from error
    except UnicodeError as error:
        raise ImageMalformed(f"{file}: {error}; save the file in UTF-8") from error
    found = {}
    for number, line in enumerate(text.encode(errors="surrogateescape").splitlines(), 1):
        if not (words := line.split()):
            continue
        try:
            path = unescape_path(words[-1])
            found[path] = Attributes.parse(b" ".join(words[:-1]))
            if not is_relative_path(path):
                raise ValueError("expected a relative path without `.` or `..`")
        except ValueError as error:
            raise ImageMalformed(f"{file}:{number}:1: {error}") from error
    return dict(sorted(found.items()))
