"""A `ProxyCommand` for ssh that adds latency: `python delayed_link.py HOST PORT ROUND_TRIP_MS`.

It needs no `netem`, which some kernels lack. Its own start stands for the round trip of TCP's handshake.
"""

import os
import queue
import socket
import sys
import threading
import time


def relay(source: int, target: int, delay_s: float) -> None:
    """Copy from one descriptor to another, each piece after the delay, until the source ends."""
    pieces: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def read() -> None:
        while piece := os.read(source, 1 << 18):
            pieces.put((time.monotonic() + delay_s, piece))
        pieces.put((0.0, b""))

    threading.Thread(target=read, daemon=True).start()
    while (due := pieces.get())[1]:
        due_at, piece = due
        time.sleep(max(0.0, due_at - time.monotonic()))
        while piece:
            piece = piece[os.write(target, piece) :]
    os._exit(0)


if __name__ == "__main__":
    server = socket.create_connection((sys.argv[1], int(sys.argv[2])))
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    one_way_s = int(sys.argv[3]) / 2000
    threading.Thread(target=relay, args=(0, server.fileno(), one_way_s), daemon=True).start()
    relay(server.fileno(), 1, one_way_s)
