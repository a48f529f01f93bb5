"""`secret-arguments`: words of a command that are decrypted only on their way into the container.

Configs, logs, status and schedules hold a placeholder such as `<secret:password>`. The values are kept in the
container's runtime directory, readable by root only, for probes and `lithos_cmd --in`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from manor.host.kernel.files import write_whole

FILE: Final = "secret-arguments"  # cantal hides the command lines of a container that has it
PREFIX: Final = "<secret:"


def placeholder(name: str) -> str:
    return f"{PREFIX}{name}>"


def store_arguments(files: Path, values: Mapping[str, str]) -> None:
    if values:
        write_whole(files / FILE, json.dumps({placeholder(name): values[name] for name in values}).encode(), mode=0o600)


def reveal_arguments(files: Path, words: Sequence[str]) -> tuple[str, ...]:
    """Replace each word that is one of this container's placeholders. Raises OSError."""
    if not any(word.startswith(PREFIX) for word in words) or not (files / FILE).exists():
        return tuple(words)
    values = json.loads((files / FILE).read_bytes())
    return tuple(values.get(word, word) for word in words)
