"""A project's maintenance mode, as the scheduler keeps it and the ingress shows it."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

PAGE_BYTES_MAX: Final = 64 * 1024  # it travels in the schedule
EVERY_SERVICE: Final = "*"


class Maintenance(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A project's maintenance mode, which is off if it has no services.

    That state is stored too, so that the later decision wins after a partition.
    """

    ts: int = 0
    services: tuple[str, ...] = ()
    page: Annotated[str, msgspec.Meta(max_length=PAGE_BYTES_MAX)] | None = None  # HTML

    def covers(self, service: str) -> bool:
        return service in self.services or EVERY_SERVICE in self.services
