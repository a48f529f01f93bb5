"""Messages between the processes of one local run: a later `manor up -d`, the supervisor and the network's helper.

They are pickled, so both ends must be the same user and the same code. Sockets in a message are passed along.
"""

from __future__ import annotations

import hashlib
import os
import pickle
import socket
from pathlib import Path
from typing import Any

from manor.host.container import plan

_SOCKET = b"s"
_BODY = b"b"


def protocol_version() -> str:
    """Hash the code that defines the messages."""
    files = [*sorted(Path(__file__).parent.glob("*.py")), Path(plan.__file__)]
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


def send(channel: socket.socket, message: object) -> None:
    class Pickler(pickle.Pickler):
        def persistent_id(self, value: object) -> int | None:
            return socket.send_fds(channel, [_SOCKET], [value.fileno()]) if isinstance(value, socket.socket) else None

        def reducer_override(self, value: object) -> Any:  # drop the positions that text from YAML carries
            return (str, (str(value),)) if isinstance(value, str) else NotImplemented

    with open(os.memfd_create("message"), "w+b") as body:
        Pickler(body).dump(message)
        body.flush()
        os.lseek(body.fileno(), 0, os.SEEK_SET)
        socket.send_fds(channel, [_BODY], [body.fileno()])


def receive(channel: socket.socket) -> Any:
    """Return the next message.

    Raises ConnectionError if the other end has closed, and the message itself if that is an exception.
    """
    sockets: list[socket.socket] = []

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, _: object) -> socket.socket:
            return sockets.pop(0)

    while True:
        kind, fds, _, _ = socket.recv_fds(channel, 1, 1)
        if not fds:
            raise ConnectionError("the background run has stopped; run `manor up -d` again")
        os.set_inheritable(fds[0], False)
        if kind == _BODY:
            break
        sockets.append(socket.socket(fileno=fds[0]))
    with open(fds[0], "rb") as body:
        message = Unpickler(body).load()
    if isinstance(message, Exception):
        raise message
    return message


def call(channel: socket.socket, request: object) -> Any:
    send(channel, request)
    return receive(channel)
