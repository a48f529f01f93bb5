"""Parse a container's `environ-file`. Errors never quote the file, since any line may hold a secret."""

from __future__ import annotations

import re

from manor.config.syntax_errors import decoded
from manor.vagga.errors import SetupError


def decode_environ_file(content: bytes, file: str) -> str:
    """Decode UTF-8 or UTF-16. Other bytes are an error, because replacing them would change a password."""
    text, error = decoded(content, file)
    if error:
        raise SetupError(f"{error[0]}: {error[1]}")
    return text


def parse_environ_file(text: str, file: str) -> dict[str, str]:
    """Parse `[export] NAME=value` lines, skipping blank lines and comments. One pair of quotes is removed."""
    variables = {}
    for number, raw in enumerate(re.split(r"\r\n|\r|\n", text), start=1):
        line = re.sub(r"^export\s+(?=[^\s=])", "", raw.strip())
        if not line or line.startswith("#"):
            continue
        name, equals, value = (part.strip() for part in line.partition("="))
        if "\0" in line:
            raise SetupError(f"{file}:{number}:{raw.index(chr(0)) + 1}: NUL character; save the file as UTF-8")
        if not equals or not name:
            raise SetupError(f"{file}:{number}:1: expected `NAME=value` on one line; fix the line or comment it out")
        quoted = len(value) >= 2 and value[0] == value[-1] and value[0] in "\"'"
        variables[name] = value[1:-1] if quoted else value
    return variables
