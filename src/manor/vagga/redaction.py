"""Mask secrets in build output, logs and error messages: credentials in URLs, and the values of `build-secrets`."""

from __future__ import annotations

import base64
import contextlib
import os
import re
import urllib.parse
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from manor.config.files import decode_text

MASK: Final = "***"
SECRET_BYTES_MAX: Final = 1 << 20
# Shorter parts of a secret file, such as `true`, are too common in ordinary output to be masked.
FRAGMENT_LENGTH_MIN: Final = 5
LINE_BYTES_MAX: Final = 1 << 20
URL_BYTES_MAX: Final = 8192

# Over HTTP the user name is often the token. Elsewhere (`ssh://git@host`) it is masked only along with a password.
_USER_INFO: Final = (
    r"(?:(?<=http://)|(?<=https://))[^\s/\"]{1,4096}(?=@)"
    r"|(?<=://)[^\s/:@\"]{0,256}:[^\s/\"]{1,4096}(?=@(?!sha256:))"
    # The last alternative matches a password with an unescaped slash.
    r"|(?<=://)[^\s/:@\"\[]{1,256}:(?![0-9]*/)[^\s@\"]{1,256}(?=@(?!sha256:))"
)
_QUERY: Final = r"(?i)([?&][\w-]{0,30}(?:token|password|secret|signature|credential|key|sig|auth)=)[^\s&'\"`]+"
_VALUES: Final = (r"=\s*(.+)", r":\s*(.+)", r":([^:@/\s]+)@", r":\s*\"([^\"]+)\"", r"(?i)(?:password|bearer)\s+(\S+)")


def redact_urls(text: str) -> str:
    """Mask credentials in every URL of a text. Call this before truncating the text."""
    return re.sub(_QUERY, rf"\1{MASK}", re.sub(_USER_INFO, MASK, text)) if "://" in text else text


def redact_data(value: Any) -> Any:
    """Apply `redact_urls` to every string in JSON-like data."""
    if isinstance(value, dict):
        return {key: redact_data(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [redact_data(item) for item in value]
    return redact_urls(value) if isinstance(value, str) else value


def read_secrets(paths: Iterable[str]) -> Iterator[str]:
    """Read secret files, or directories of them. A file that vagga cannot read is unreadable for the steps too."""
    for path in map(Path, paths):
        for file in filter(os.path.isfile, [path, *path.rglob("*")]):
            with contextlib.suppress(OSError), open(file, "rb") as stream:
                content = stream.read(SECRET_BYTES_MAX)
                # A step may print the bytes as they are, or the text that it has decoded.
                yield from {os.fsdecode(content), decode_text(content)}


class Redactor:
    """Masks URL credentials and the given secrets in a stream, however it is split into blocks."""

    def __init__(self, secrets: Iterable[str]) -> None:
        self._forms = sorted({form for secret in secrets for form in _printed_forms(secret)}, key=len, reverse=True)

    def stream(self, blocks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield masked output. An incomplete line is held back, since it may end in the first half of a secret."""
        overlap = URL_BYTES_MAX + sum(len(os.fsencode(form)) for form in self._forms[:1])
        pending = bytearray()
        for block in blocks:
            if end := max(block.rfind(b"\n"), block.rfind(b"\r")) + 1:
                yield self._mask(bytes(pending) + block[:end])
                pending.clear()
            pending += block[end:]
            if len(pending) > LINE_BYTES_MAX + overlap:
                masked = self._mask(bytes(pending))
                yield masked[:-overlap]
                pending[:] = masked[-overlap:]
        yield self._mask(bytes(pending))

    def _mask(self, output: bytes) -> bytes:
        text = os.fsdecode(output)
        for form in self._forms:
            text = text.replace(form, MASK)
        return os.fsencode(redact_urls(text))


def _printed_forms(secret: str) -> Iterator[str]:
    """Yield a secret's lines and the values on them, both plain and as shells and HTTP clients encode them."""
    lines = [line.strip() for line in secret.splitlines() if line.strip()]
    values = [value.strip("\"',") for line in lines for pattern in _VALUES for value in re.findall(pattern, line)]
    for part in {*lines, *values}:
        if len(part) >= FRAGMENT_LENGTH_MIN or [part] == lines:
            raw = os.fsencode(part)
            yield from (part, " ".join(part.split()), part.replace("'", "'\\''"), part.replace("'", "'\"'\"'"))
            yield urllib.parse.quote(raw, safe="")
            yield from (base64.b64encode(raw + ending).decode() for ending in (b"", b"\n"))
