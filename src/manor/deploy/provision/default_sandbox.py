"""The node configuration that lets a release be deployed without any file from an administrator.

It consists of lithos' default sandbox, the key for its secrets, and verwalter's `roles-from-releases` setting.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Final

import yaml
from pyrage import IdentityError, x25519

from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.lithos.process_config import (
    DEFAULT_SANDBOX_KEY,
    DEFAULT_SANDBOX_PUBLIC_KEY,
    DEFAULT_SANDBOX_TEXT,
    SET_ID_LINE,
)

SANDBOX: Final = "lithos/default-sandbox.yaml"
SETTINGS: Final = "verwalter/verwalter.yaml"
OPTION: Final = "roles-from-releases"
# This line was the default before `direct-ports` existed.
EARLIER_PORTS: Final = "allow-published-ports: [80, 443, 1024-32767]\n"


def default_sandbox_files(private_key: str, read: Callable[[str], bytes | None]) -> dict[str, bytes]:
    """Return the files by path below /etc. `read` returns the administrator's version of one, which wins."""
    try:
        identity = x25519.Identity.from_str(re.findall(r"(?m)^AGE-SECRET-KEY-\w+", private_key)[0])
    except (IndexError, IdentityError) as error:
        raise ManorError(f"{DEFAULT_SANDBOX_KEY}:1:1: not an age key; delete it and run `manor setup` again") from error
    return {
        SANDBOX: read(SANDBOX) or DEFAULT_SANDBOX_TEXT.encode(),
        SETTINGS: _with_option(read(SETTINGS) or b""),
        os.path.relpath(DEFAULT_SANDBOX_PUBLIC_KEY, "/etc"): f"{identity.to_public()}\n".encode(),
    }


def reset_sandbox(present: bytes) -> bytes:
    """Return the default sandbox without edits. One that lacks `direct-ports` or `allow-set-id` does not gain it."""
    text = DEFAULT_SANDBOX_TEXT
    if not re.search(rb"(?m)^allow-set-id: true", present):
        text = text.replace(SET_ID_LINE, "")
    if re.search(rb"(?m)^direct-ports: true", present):
        return text.encode()
    ports = r"(?m)^(#.*\n)*allow-published-ports:.*\n(#.*\n)*direct-ports:.*\n"
    return re.sub(ports, EARLIER_PORTS, text).encode()


def _with_option(content: bytes) -> bytes:
    """Add the option to verwalter.yaml unless it is set, keeping comments, layout and line numbers."""
    try:
        text = decode_text(content, "strict")
        root = yaml.compose(text, yaml.SafeLoader)
    except (UnicodeError, yaml.YAMLError):
        # Validation reports the broken file later.
        return content
    if root is None or root.value == "":
        at, indent = len(text), 0
    elif not isinstance(root, yaml.MappingNode) or OPTION in (
        str(key.value).replace("_", "-") for key, _ in root.value
    ):
        return content
    elif root.flow_style:
        at = text.index("{", root.start_mark.index) + 1
        return f"{text[:at]}{OPTION}: true, {text[at:]}".encode()
    else:
        at, indent = root.end_mark.index, root.value[0][0].start_mark.column
    before = text[:at] + ("\n" if at and text[at - 1] != "\n" else "")
    return f"{before}{' ' * indent}{OPTION}: true\n{text[at:]}".encode()
