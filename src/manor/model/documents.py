"""Convert between structs and free-form documents, which may hold more than the structs know."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec

S = TypeVar("S", bound=msgspec.Struct)


def convert_leniently(document: Mapping[str, Any], into: type[S]) -> S:
    """Convert to a struct whose fields all have defaults, leaving out values of the wrong type."""

    def fits(part: Mapping[str, Any]) -> bool:
        try:
            msgspec.convert(part, into)
        except msgspec.ValidationError:
            return False
        return True

    try:
        return msgspec.convert(document, into)
    except msgspec.ValidationError:
        return msgspec.convert({key: value for key, value in document.items() if fits({key: value})}, into)
