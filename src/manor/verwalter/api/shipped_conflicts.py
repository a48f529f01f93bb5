"""The handler of `/v1/shipped-conflicts`: which of a deployment's files a service has changed too, on this node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.http.access import check_scope
from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.lithos.process_config import ShippedFiles, ShippedUpdate, is_plain_name
from manor.model.path_names import is_relative_path
from manor.model.schedule_parts import Schedule

LISTING_BYTES_MAX: Final = 64 * 2**20

_Compare = Callable[[str, str, ShippedFiles], Awaitable[ShippedUpdate | None]]  # the sandbox and the volume come first


class ShippedConflicts:
    def __init__(self, schedule: Callable[[], Schedule], compare: _Compare) -> None:
        self._schedule = schedule
        self._compare = compare

    async def of_role(self, request: Request) -> list[ShippedUpdate]:
        """Return what an update of each written volume would skip. The body has the files by volume."""
        try:
            listings = msgspec.convert(request.json(), dict[str, ShippedFiles])
        except msgspec.ValidationError:
            raise HttpProblem(400, 'expected {"VOLUME": {"PATH": ["KIND", "CONTENT", SIZE]}}') from None
        role = request.parameters["role"]
        schedule = self._schedule()
        sandbox = schedule.sandbox_of(role)
        for owner in schedule.roles_in(sandbox):
            check_scope(request.identity, owner)
        paths = (path for files in listings.values() for path in files)
        if not all(map(is_plain_name, (sandbox, *listings))) or not all(
            is_relative_path(path.encode()) for path in paths
        ):
            raise HttpProblem(400, "expected plain names, and relative paths without `.` or `..`")
        try:
            updates = [await self._compare(sandbox, volume, files) for volume, files in listings.items()]
        except (ManorError, OSError) as error:
            raise HttpProblem(409, str(error)) from error
        return [update for update in updates if update is not None]
