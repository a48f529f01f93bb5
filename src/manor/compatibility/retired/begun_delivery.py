"""The response to `begin` as released callers pass it: a document."""

from __future__ import annotations

import msgspec

from manor.delivery.upload import BegunDelivery


def as_struct(begun: object) -> BegunDelivery:
    return begun if isinstance(begun, BegunDelivery) else msgspec.convert(begun, BegunDelivery)
