"""Serve the socket of `formats/switch_request.py`."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from functools import partial

import msgspec

from manor.config.errors import ManorError
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.switch_request import SOCKET_NAME, SwitchRequest
from manor.lithos.master.switching import install_processes
from manor.lithos.master.threads import in_thread


async def serve_switches(places: Places, reload: Callable[[], None]) -> None:
    """Run until cancelled. Without the socket, or after a failure, the caller runs `lithos_switch` instead."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ManorError, OSError, msgspec.MsgspecError):
            request = msgspec.json.decode(await reader.read(), type=SwitchRequest)
            warnings: list[str] = []
            await in_thread(partial(install_processes, places, request, warnings.append))
            reload()
            writer.write(msgspec.json.encode(warnings))

    path = places.runtime / SOCKET_NAME
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as listener:
        path.unlink(missing_ok=True)
        listener.bind(str(path))
        try:
            path.chmod(0o600)  # before it listens
            await (await asyncio.start_unix_server(serve, sock=listener)).serve_forever()
        finally:
            path.unlink(missing_ok=True)
