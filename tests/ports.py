"""Ports for tests that run side by side."""

import contextlib
import random
import socket

PORTS = range(20_000, 32_000)  # below those that the kernel gives to outgoing connections
_RESERVATIONS = []


def free_port():
    """Return a port that is free for TCP and UDP, and that no test process gets again while this one runs."""
    for port in random.sample(PORTS, 100):
        reservation = socket.socket(socket.AF_UNIX)
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            reservation.bind(f"\0manor-tests.port-{port}")
            tcp.bind(("0.0.0.0", port))
            udp.bind(("0.0.0.0", port))
            _RESERVATIONS.append(reservation)
            return port
        reservation.close()
    raise AssertionError("no free port")
