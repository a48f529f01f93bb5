"""A `Session` was made from a client, and had two more names for its way to the cluster."""

from __future__ import annotations

from manor.client.connection import Connection
from manor.http.client import Client

agent = property(lambda session: session.connection.agent)
reads = property(lambda session: session.connection)


def as_connection(given: Client | Connection) -> Connection:
    return given if isinstance(given, Connection) else Connection(given)
