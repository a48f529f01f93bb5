"""Find out whether a container uses a database or queue, and whether that is one that manor cannot observe.

Its connections and its variables tell. Neither is enough: a connection may be closed, and a setting be in a file.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from manor.host.kernel.tcp_sockets import LISTEN, address_of, port_of, read_sockets
from manor.model.updates.data_variables import READABLE_SCHEMES, UNREADABLE_SCHEMES, find_data_variable

_PORTS: Final = frozenset({3306, 5432, 5433, 6432, 6543, 25060})  # of PostgreSQL and MySQL, also pooled or hosted
_UNREADABLE_PORTS: Final = frozenset({1433, 1521, 5984, 7687, 9042, 26257, 27017})  # of engines without a fingerprint
_QUEUE_PORTS: Final = frozenset({1883, 4222, 5671, 5672, 6379, 6380, 9092})  # MQTT, NATS, AMQP, Redis, Kafka
_URL: Final = re.compile(
    rf"(?:jdbc:)?(?:{READABLE_SCHEMES}|(?P<unreadable>{UNREADABLE_SCHEMES}))"
    r"(?:\+\w+)?://(?:.*@)?(?P<host>[^:/?;]*)",
    re.IGNORECASE,
)
_HOST_VARIABLE: Final = re.compile(
    r"(.*_)?(DB|DATABASE|PG|POSTGRES|POSTGRESQL|MYSQL|MARIADB|SQL)_*(CONNECTION_+)?(HOST|HOSTNAME|SERVER|ADDR)",
    re.IGNORECASE,
)
_CONNECTION_STRING: Final = re.compile(r"(?:^|[;: ])(?:host|server)=(?:tcp:)?([^;:, ]+)", re.IGNORECASE)
_NAMES_DATABASE: Final = re.compile(r"\b(dbname|database|initial catalog)=", re.IGNORECASE)
_NAME_MAX: Final = 100
_LOCAL: Final = ("", "localhost", "127.0.0.1")


def uses_outside_database(pids: Collection[int], own_hosts: Collection[str]) -> bool:
    """Return whether a container's processes do. `own_hosts` are the names and addresses of the project's services."""
    if any(names_outside_database(variables, own_hosts) for variables in _environments(pids)):
        return True
    peers = _peers(pids, _PORTS | _UNREADABLE_PORTS)
    return any(port in _UNREADABLE_PORTS or host not in own_hosts for host, port in peers)


def describe_data_use(pids: Collection[int]) -> str | None:
    """Say what suggests that a container's processes use a database or queue, wherever that runs."""
    for variables in _environments(pids):
        if (name := find_data_variable(variables)) is not None:
            return f"has the variable {name[:_NAME_MAX]!a}, which suggests a database or queue"
    for _, port in _peers(pids, _PORTS | _UNREADABLE_PORTS | _QUEUE_PORTS):
        return f"connects to port {port}, which suggests a database or queue"
    return None


def names_outside_database(variables: Mapping[str, str], own_hosts: Collection[str]) -> bool:
    for name, value in variables.items():
        if url := _URL.match(value):
            if url["unreadable"]:
                return True
            host = url["host"]
        elif _HOST_VARIABLE.fullmatch(name):
            host = value.partition(":")[0]
        elif _NAMES_DATABASE.search(value) and (setting := _CONNECTION_STRING.search(value)):
            host = setting[1]
        else:
            continue
        if host not in _LOCAL and not host.startswith("/") and host.lower() not in own_hosts:
            return True
    return False


def _environments(pids: Collection[int]) -> Iterator[dict[str, str]]:
    for pid in pids:
        try:
            assignments = Path(f"/proc/{pid}/environ").read_bytes().decode(errors="replace").split("\0")
        except OSError:  # it has exited
            continue
        yield {name: value for name, _, value in (assignment.partition("=") for assignment in assignments)}


def _peers(pids: Collection[int], ports: Collection[int]) -> list[tuple[str, int]]:
    """Return the other hosts to one of whose ports there is a connection, or was in the last minute."""
    # The first process that is still there has the sockets of all.
    for pid in pids:
        with contextlib.suppress(OSError):
            sockets = list(read_sockets(str(pid), "tcp"))
            with contextlib.suppress(FileNotFoundError):  # IPv6 is off
                sockets += read_sockets(str(pid), "tcp6")
            # An incoming connection has whichever port its client or a translation of addresses has chosen.
            listening = {port_of(socket.local) for socket in sockets if socket.state == LISTEN}
            outgoing = (socket.remote for socket in sockets if port_of(socket.local) not in listening)
            remotes = [remote for remote in outgoing if port_of(remote) in ports]
            return [(str(address_of(one)), port_of(one)) for one in remotes if not address_of(one).is_loopback]
    return []
