"""The protocol of nodes and clients: one line of JSON each way."""

import json
import socket

NODES = ("172.23.0.1", "172.23.0.2", "172.23.0.3")


def ask(node: str, question: dict, timeout_s: float = 0.3) -> dict | None:
    """None when there is no answer in time."""
    try:
        with socket.create_connection((node, 7000), timeout=timeout_s) as connection, connection.makefile("rw") as file:
            file.write(json.dumps(question) + "\n")
            file.flush()
            return json.loads(file.readline())
    except (OSError, ValueError):
        return None
