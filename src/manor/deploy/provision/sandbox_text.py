"""Set options in the text of a sandbox file, keeping its comments and layout."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

import yaml

from manor.config.dialect import LITHOS
from manor.config.files import decode_text
from manor.config.loader import load
from manor.lithos.process_config import SandboxConfig


def parse_sandbox(text: str, file: str) -> SandboxConfig:
    """Parse the text of a sandbox file. Raises ConfigError."""
    return load(text.encode(), file, SandboxConfig, LITHOS).value


def with_options(text: str, file: str, options: Mapping[str, Any]) -> str:
    """Return the text with these options set. Raises ConfigError if the result is not a valid sandbox."""
    for option, value in options.items():
        text = re.sub(r"\A# Applies to every role.*\n", "", decode_text(text.encode()))
        text = _with_option(text, option, value)
    parse_sandbox(text, file)
    return text


def _with_option(text: str, option: str, value: Any) -> str:
    root: Any = yaml.compose(text, yaml.SafeLoader)
    line = f"{json.dumps(option) if root and root.flow_style else option}: {json.dumps(value, ensure_ascii=False)}"
    for key, old in root.value if root else ():
        if key.value.replace("_", "-") == option:
            return f"{text[: key.start_mark.index]}{line}{text[_end_of(old) :]}"
    if root is None or not root.value:
        return f"{line}\n"
    at = root.value[0][0].start_mark
    separator = ", " if root.flow_style else f"\n{' ' * at.column}"
    return f"{text[: at.index]}{line}{separator}{text[at.index :]}"


def _end_of(node: Any) -> int:
    """Return the offset at which a YAML node's own text ends.

    A block collection ends only at the next key, which would take the comments before that key with it.
    """
    if isinstance(node, yaml.ScalarNode) or node.flow_style:
        return int(node.end_mark.index)
    return _end_of(node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1])
