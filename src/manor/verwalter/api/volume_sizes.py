"""The handler of `/v1/volume-sizes`: the sizes of a role's volumes on this node, measured on demand.

Measuring walks the whole volume, so a request never waits for it, one volume is measured at a time, and a result is
reused for much longer than it took.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from manor.config.errors import ManorError
from manor.http.message import Request
from manor.model.schedule_parts import Schedule

log = logging.getLogger(__name__)

REUSED_FOR_S: Final = 60.0
TIME_SHARE_MAX: Final = 0.02  # a volume with many files is measured less often


class VolumeSizes:
    def __init__(
        self, hostname: str, schedule: Callable[[], Schedule], measure: Callable[[str, str], Awaitable[int]]
    ) -> None:
        self._hostname, self._schedule, self._measure = hostname, schedule, measure
        self._bytes: dict[tuple[str, str], int] = {}  # by sandbox and name
        self._due_at: dict[tuple[str, str], float] = {}
        self._measuring: asyncio.Task[None] | None = None

    def of_role(self, request: Request) -> dict[str, int]:
        """Return the bytes on disk by volume name, and start measuring the volumes that are due.

        A volume is absent until it has been measured, or if that has failed.
        """
        role = self._schedule().role(request.parameters["role"])
        if (sandbox := role.sandbox) is None:
            return {}
        volumes = [(sandbox, name) for name, host in role.volumes.items() if host == self._hostname]
        due = [volume for volume in volumes if time.monotonic() >= self._due_at.get(volume, 0.0)]
        if due and (self._measuring is None or self._measuring.done()):
            self._measuring = asyncio.create_task(self._refresh(due))
        return {name: self._bytes[sandbox, name] for _, name in volumes if (sandbox, name) in self._bytes}

    async def _refresh(self, volumes: list[tuple[str, str]]) -> None:
        for volume in volumes:
            started_at = time.monotonic()
            try:
                self._bytes[volume] = await self._measure(*volume)
            except (ManorError, OSError) as error:
                self._bytes.pop(volume, None)
                log.info("volume.not_measured volume=%s/%s reason=%s", *volume, error)
            now = time.monotonic()
            self._due_at[volume] = now + max(REUSED_FOR_S, (now - started_at) / TIME_SHARE_MAX)
