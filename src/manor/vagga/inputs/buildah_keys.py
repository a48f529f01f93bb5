"""Complete buildah's cache keys, so that it reuses a step only if the result would be the same.

buildah compares the history of images. That has each instruction as written, with the values of ARGs only for RUN.
For COPY and ADD it has just the destination and a digest of the files (`getCreatedBy` in buildah 1.28 to 1.45).

What it omits is hashed into the name of a variable, which is put into the compared text. The variable is never set,
so it expands to nothing: the image and the environment of RUN stay the same, and the build needs no extra step.

Of two steps with the same key buildah can take the older, so a forced build first deletes all steps of its Dockerfile.
A `rebuild` text is part of the keys instead, and stays so after the option is removed. Docker gets `--no-cache` until
it has built the container with that text.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Final

from manor.vagga.inputs.dockerfile_syntax import Instruction
from manor.vagga.inputs.dockerfile_words import json_form, split

KEY_FORMAT: Final = 1  # part of an image's version; increment when earlier keys could give a wrong image
KEY_VARIABLE: Final = re.compile(rb"\$\{VAGGA_KEY_[0-9a-f]{16}\}")

_EXPANDED_BY_BUILDAH: Final = ("ENV", "LABEL", "STOPSIGNAL", "USER", "WORKDIR")  # vagga expands EXPOSE and all flags


def with_cache_key(instruction: Instruction, variables: Mapping[str, str]) -> Instruction:
    """Return an equivalent instruction whose cache key covers its flags and the variables that it reads."""
    text = instruction.rest
    if instruction.keyword in ("COPY", "ADD"):
        listed = json_form(text)
        *sources, destination = listed or text.split()
        flags = [flag for flag in split(instruction.flags) if not flag.startswith("--from=")]
        keyed = _key_variable(destination, variables, *flags) + destination
        text = json.dumps([*sources, keyed]) if listed else text.removesuffix(destination) + keyed
    elif instruction.keyword in _EXPANDED_BY_BUILDAH and "$" in text:
        text = _key_variable(text, variables) + text
    elif instruction.keyword == "ARG":
        text = keyed_argument(text)
    return instruction._replace(rest=text)


def keyed_argument(declaration: str) -> str:
    """Return the text of an ARG that counts for RUN. A proxy variable only does if it is also named without a value."""
    name, has_value, _ = declaration.partition("=")
    if has_value and name.lower().endswith("_proxy"):
        return f"{declaration} {name}"
    return declaration


def _key_variable(text: str, variables: Mapping[str, str], *flags: str) -> str:
    values = [variables.get(name) for name in re.findall(r"\$\{?(\w+)", text)]
    digest = hashlib.sha256(json.dumps([values, flags]).encode()).hexdigest()
    return f"${{VAGGA_KEY_{digest[:16]}}}"
