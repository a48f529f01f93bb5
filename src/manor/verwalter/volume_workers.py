"""The routes that connect this node's workers of `manor.data.transfer` to the leader and to those of other nodes.

A worker is root, and this daemon is not. It passes on their data, which is encrypted with a key that it never has.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from manor.host.volumes import WORKERS_DIRECTORY
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.model.schedule import Envelope
from manor.model.volumes.operation import OperationId, Progress, view_operation
from manor.verwalter.decoded_schedule import decode_schedule

_HEARD_WITHIN_S: Final = 30.0
_RESPONSE_WITHIN_S: Final = 25.0
_BODY_BYTES_MAX: Final = 4 << 20


class VolumeWorkers:
    def __init__(
        self,
        current_schedule: Callable[[], Envelope | None],
        on_progress: Callable[[], None],
        sockets: Path = WORKERS_DIRECTORY,
    ) -> None:
        self._current_schedule = current_schedule
        self._on_progress = on_progress
        self._sockets = sockets
        self._heard: dict[str, tuple[float, Progress]] = {}

    def routes(self) -> list[Route]:
        path = "/v1/volume-operations/{id}"
        return [
            Route("POST", f"{path}/progress", self._take_progress, "c", audited=False),
            Route(
                "POST", f"{path}/data", self._relay, "c", _BODY_BYTES_MAX, json_body=False, blocking=True, audited=False
            ),
        ]

    def progress(self) -> dict[str, Progress]:
        """Return the progress of the running workers, for the node's report."""
        earliest = time.monotonic() - _HEARD_WITHIN_S
        self._heard = {id: heard for id, heard in self._heard.items() if heard[0] > earliest}
        return {id: progress for id, (_, progress) in self._heard.items()}

    def _take_progress(self, request: Request) -> object:
        id = _operation_id(request)
        try:
            progress = msgspec.convert(request.json(), Progress)
        except msgspec.ValidationError as error:
            raise HttpProblem(400, str(error)) from error
        if self.progress().get(id) != progress:
            self._on_progress()
        self._heard[id] = time.monotonic(), progress
        # A worker must not act on a schedule from before a reboot.
        if (envelope := self._current_schedule()) is None:
            raise HttpProblem(503, "this node does not have the leader's schedule yet")
        schedule = decode_schedule(envelope)
        return msgspec.to_builtins(view_operation(id, schedule.operations, schedule.all_pins))

    def _relay(self, request: Request) -> Response:
        try:
            with socket.socket(socket.AF_UNIX) as worker, worker.makefile("rb") as response:
                worker.settimeout(_RESPONSE_WITHIN_S)
                worker.connect(str(self._sockets / f"{_operation_id(request)}.sock"))
                worker.sendall(request.body)
                worker.shutdown(socket.SHUT_WR)
                return Response(body=response.read(_BODY_BYTES_MAX), content_type="application/octet-stream")
        except OSError as error:
            raise HttpProblem(503, f"the worker does not respond: {error}") from error


def _operation_id(request: Request) -> str:
    try:
        return str(msgspec.convert(request.parameters["id"], OperationId))
    except msgspec.ValidationError as error:
        raise HttpProblem(404, "unknown volume operation") from error
