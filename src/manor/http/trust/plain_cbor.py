"""Decode CBOR from the network.

Tags are refused, because no protocol of manor uses them: with shared references, 300 bytes can take days to decode.
"""

from __future__ import annotations

from collections import defaultdict
from io import BytesIO
from typing import Any, NoReturn

import cbor2


def decode_plain(payload: bytes, *, depth_max: int = 32) -> Any:
    """Decode exactly one value, without tags or indefinite lengths. Raises ValueError."""
    source = BytesIO(payload)
    every_tag: dict[int, Any] = defaultdict(_refuse_tag)
    try:
        value = cbor2.load(source, semantic_decoders=every_tag, max_depth=depth_max, allow_indefinite=False)
    except Exception as error:  # the decoder raises many types on bad input
        raise ValueError(str(error.__cause__ or error)) from error
    if source.tell() != len(payload):
        raise ValueError("something follows the value")
    return value


def _refuse_tag() -> NoReturn:
    raise ValueError("it has a tag")
