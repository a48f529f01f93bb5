"""The program of the built-in container: an echo server, and the probes that it runs on request.

The node's own Python runs it, without site packages. Standard input is a socket, on which each line is a list of calls.
A probe returns None, or what it observed instead of success.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import threading
import time
from collections.abc import Callable

VOLUME = "/data"
FILE = "written"
FIRST_TIMEOUT_S = 0.5
ERRORS_MAX = 3  # the first large datagram may only discover the path's MTU
RETRY_S = 0.1
BUFFER_BYTES = 65_536
NO_SUCH_NAME = 3


def write_volume(text: str) -> str | None:
    try:
        with open(f"{VOLUME}/{FILE}", "w") as file:
            file.write(text)
    except OSError as error:
        return error.strerror
    return None


def listen(port: int) -> None:
    stream = socket.create_server(("", port))
    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.bind(("", port))

    def converse(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while data := connection.recv(BUFFER_BYTES):
                connection.sendall(data)

    def accept() -> None:
        while True:
            _spawn(converse, stream.accept()[0])

    def reflect() -> None:
        while True:
            with contextlib.suppress(OSError):
                datagrams.sendto(*datagrams.recvfrom(BUFFER_BYTES))

    _spawn(accept)
    _spawn(reflect)


def echo(protocol: str, address: str, port: int, size: int, patience_s: float) -> str | None:
    def attempt(timeout_s: float) -> None:
        sent = os.urandom(size)
        with socket.socket(type=socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM) as channel:
            channel.settimeout(timeout_s)
            channel.connect((address, port))
            channel.sendall(sent)
            with channel.makefile("rb") as stream:
                if stream.read(size) != sent:
                    raise OSError("a wrong response")

    return _retry(attempt, patience_s)


def resolve(server: str, name: str, expected: str | None, patience_s: float) -> str | None:
    """Query a DNS server and return the error, or None.

    Without an `expected` address, a server may also respond that the name does not exist.
    """
    labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    query = os.urandom(2) + struct.pack("!5H", 0x100, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, 1, 1)

    def attempt(timeout_s: float) -> None:
        with socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM) as channel:
            channel.settimeout(timeout_s)
            channel.connect((server, 53))
            channel.send(query)
            response = channel.recv(BUFFER_BYTES)
        if (code := int.from_bytes(response[3:4], "big") & 15) not in (0, NO_SUCH_NAME):
            raise OSError(f"DNS response code {code}")
        if expected is not None and not response.endswith(socket.inet_aton(expected)):
            raise OSError(f"the response lacks {expected}")

    return _retry(attempt, patience_s)


def _retry(attempt: Callable[[float], None], patience_s: float) -> str | None:
    """Repeat `attempt` until it succeeds, and return None, or the error on giving up.

    Only time spent waiting counts, so a process that gets no CPU does not give up.
    """
    waited_s = 0.0
    errors = 0
    while waited_s < patience_s:
        timeout_s = max(FIRST_TIMEOUT_S, waited_s)
        try:
            attempt(timeout_s)
            return None
        except TimeoutError:
            waited_s += timeout_s
        except OSError as error:
            errors += 1
            if errors == ERRORS_MAX:
                return error.strerror or str(error)
            time.sleep(RETRY_S)
    return f"no response in {waited_s:.0f} s"


def _spawn(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _run_all(calls: list[tuple[str, list[object]]]) -> list[str | None]:
    results: list[str | None] = ["the probe crashed"] * len(calls)

    def run(index: int, name: str, arguments: list[object]) -> None:
        try:
            results[index] = _CALLS[name](*arguments)
        except OSError as error:
            results[index] = error.strerror

    for thread in [_spawn(run, index, *call) for index, call in enumerate(calls)]:
        thread.join()
    return results


_CALLS: dict[str, Callable[..., str | None]] = {
    "write_volume": write_volume,
    "listen": listen,
    "echo": echo,
    "resolve": resolve,
}

if __name__ == "__main__":
    with open(0, "rb") as requests:
        for line in requests:
            os.write(0, json.dumps(_run_all(json.loads(line))).encode() + b"\n")
