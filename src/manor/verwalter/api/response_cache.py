"""Cache responses that all followers request at once, so that each is encoded and compressed only once."""

from __future__ import annotations

import asyncio
import gzip
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Final

import msgspec

from manor.http.message import Response

RESPONSES_KEPT: Final = 8


class CompressedResponses:
    """A cache of gzipped JSON responses. Concurrent requests for one key share the work."""

    def __init__(self) -> None:
        self._tasks: OrderedDict[Hashable, asyncio.Task[Response]] = OrderedDict()

    async def get(self, key: Hashable, make: Callable[[], Response]) -> Response:
        if key not in self._tasks:
            self._tasks[key] = asyncio.create_task(asyncio.to_thread(_compress, make()))
        self._tasks.move_to_end(key)
        if len(self._tasks) > RESPONSES_KEPT:
            self._tasks.popitem(last=False)
        return await asyncio.shield(self._tasks[key])


def _compress(response: Response) -> Response:
    body = gzip.compress(response.body or msgspec.json.encode(response.data), compresslevel=4)
    headers = {**response.headers, "Content-Encoding": "gzip"}
    return replace(response, data=None, body=body, content_type="application/json", headers=headers)
