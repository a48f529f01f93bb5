"""Start and retire the relay: the supervisor's side of `relay.py`. Blocking.

A relay accepts connections while its file `relay-PORT.json` exists. Its socket listens before the process starts, so
the first connections wait in the backlog. The next pause gets a new relay, and so the code of the installed release.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from manor.kernel import cgroups
from manor.kernel.files import write_whole
from manor.lithos.log import log
from manor.lithos.network import relay
from manor.lithos.network.name_service import start_detached
from manor.lithos.network.pauses import Hold

BACKLOG: Final = 4_096
_IP_FREEBIND: Final = 15  # linux/in.h; after a boot, the address is added later


class RelayService:
    """The relay of one machine. Its methods need the router's lock."""

    def __init__(self, directory: Path, address: str, parent_cgroup: str) -> None:
        self._directory = directory
        self._address = address
        self._cgroup = f"/{parent_cgroup}/lithos-relay"

    def prepare(self, port: int | None, holds: Mapping[str, Hold]) -> int | None:
        """Return the port of a relay that knows these pauses: `port` if that one runs, None if none can start."""
        try:
            if port is None or not self._is_listening(port):
                return self._start(holds)
            self._write_limits(port, holds)
        except OSError as error:  # the routes must be updated regardless
            log.error("cannot hold connections during a pause: %s", error.strerror or error)
            return None
        return port

    def retire_others(self, port: int | None, holds: Mapping[str, Hold]) -> None:
        """End all other relays and pauses. Call it once the rules lead to the successors."""
        for file in self._directory.glob("relay-*.json"):
            if port is not None and file == self._limits_file(port):
                self._write_limits(port, holds)
            else:
                file.unlink()

    def stop(self) -> None:
        with contextlib.suppress(OSError):
            cgroups.kill_all(self._cgroup)
            cgroups.remove(self._cgroup)

    def _start(self, holds: Mapping[str, Hold]) -> int:
        with _new_socket() as listener:
            listener.bind((self._address, 0))
            listener.listen(BACKLOG)
            port: int = listener.getsockname()[1]
            self._write_limits(port, holds)
            arguments = [str(listener.fileno()), str(self._limits_file(port)), self._cgroup]
            start_detached([sys.executable, "-P", "-m", relay.MODULE, *arguments], listener)
        return port

    def _is_listening(self, port: int) -> bool:
        with _new_socket() as probe:
            try:
                probe.bind((self._address, port))
            except OSError as error:
                return error.errno == errno.EADDRINUSE
        return False

    def _write_limits(self, port: int, holds: Mapping[str, Hold]) -> None:
        limits = {address: (hold.pause.max_wait_s, hold.ends_at) for address, hold in holds.items()}
        write_whole(self._limits_file(port), msgspec.json.encode(limits))

    def _limits_file(self, port: int) -> Path:
        return self._directory / f"relay-{port}.json"


def _new_socket() -> socket.socket:
    created = socket.socket()
    created.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    created.setsockopt(socket.SOL_IP, _IP_FREEBIND, 1)
    return created
