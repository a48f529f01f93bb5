"""Start and retire the relay: the supervisor's side of `relay.py`. Blocking.

A relay accepts connections while its file `relay-PORT.json` exists. Its socket listens before the process starts, so
the first connections wait in the backlog. The next pause gets a new relay, and so the code of the installed release.

Those files are the only list of the relays. Any that runs may hold connections, so none is retired during a pause.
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

from manor.host.kernel import cgroups
from manor.host.kernel.files import write_whole
from manor.lithos.log import log
from manor.lithos.network import relay
from manor.lithos.network.name_server_launcher import start_detached
from manor.lithos.network.pauses import Hold

BACKLOG: Final = 4_096
_IP_FREEBIND: Final = 15  # linux/in.h; after a boot, the address is added later

_Limits = dict[str, tuple[int, float]]  # see `Relay`


class RelayService:
    """The relay of one machine. Its methods need the router's lock."""

    def __init__(self, directory: Path, address: str, parent_cgroup: str) -> None:
        self._directory = directory
        self._address = address
        self._cgroup = f"/{parent_cgroup}/lithos-relay"

    def prepare(self, port: int | None, holds: Mapping[str, Hold]) -> int | None:
        """Add these pauses to the running relays, or start one. Return its port, or None if none can start.

        Of several relays, the one on `port` is preferred.
        """
        running = self._running_ports()
        try:
            if not running:
                return self._start(holds)
            for one in running:
                self._write_limits(one, self._read_limits(one) | _limits_of(holds))
        except OSError as error:  # the routes must be updated regardless
            log.error("cannot hold connections during a pause: %s", error.strerror or error)
        return port if port in running else min(running, default=None)

    def retire_others(self, port: int | None, holds: Mapping[str, Hold]) -> None:
        """End all other pauses, and all relays if `port` is None. Call it once the rules lead to the successors."""
        for one in self._ports():
            if port is not None and self._is_listening(one):
                self._write_limits(one, _limits_of(holds))
            else:
                self._limits_file(one).unlink()

    def stop(self) -> None:
        with contextlib.suppress(OSError):
            cgroups.kill_all(self._cgroup)
            cgroups.remove(self._cgroup)

    def _start(self, holds: Mapping[str, Hold]) -> int:
        with _new_socket() as listener:
            listener.bind((self._address, 0))
            listener.listen(BACKLOG)
            port: int = listener.getsockname()[1]
            self._write_limits(port, _limits_of(holds))
            arguments = [str(listener.fileno()), str(self._limits_file(port)), self._cgroup]
            start_detached([sys.executable, "-P", "-m", relay.MODULE, *arguments], listener)
        return port

    def _ports(self) -> list[int]:
        names = (file.stem.removeprefix("relay-") for file in self._directory.glob("relay-*.json"))
        return [int(name) for name in names if name.isdecimal()]

    def _running_ports(self) -> list[int]:
        return list(filter(self._is_listening, self._ports()))

    def _is_listening(self, port: int) -> bool:
        with _new_socket() as probe:
            try:
                probe.bind((self._address, port))
            except OSError as error:
                return error.errno == errno.EADDRINUSE
        return False

    def _read_limits(self, port: int) -> _Limits:
        try:
            return msgspec.json.decode(self._limits_file(port).read_bytes(), type=_Limits)
        except msgspec.MsgspecError:
            return {}

    def _write_limits(self, port: int, limits: _Limits) -> None:
        write_whole(self._limits_file(port), msgspec.json.encode(limits))

    def _limits_file(self, port: int) -> Path:
        return self._directory / f"relay-{port}.json"


def _limits_of(holds: Mapping[str, Hold]) -> _Limits:
    return {address: (hold.pause.max_wait_s, hold.ends_at) for address, hold in holds.items()}


def _new_socket() -> socket.socket:
    created = socket.socket()
    created.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    created.setsockopt(socket.SOL_IP, _IP_FREEBIND, 1)
    return created
