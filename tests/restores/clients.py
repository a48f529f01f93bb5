"""Clients that write all the time, each on one connection, and keep a ledger."""

import base64
import contextlib
import io
import itertools
import socket
import tarfile
import threading
import time

from tests.restores.ledger import Ledger
from tests.restores.oracle import SETTING
from tests.restores.workloads import DIRECTORY, change_database, change_files
from tests.sequences.postgres import Connection
from tests.waiting import wait_until

_WITHIN_S = 300
_CONNECT_WITHIN_S = 2
_END = b"status "
_DATABASE_STATE = f"""
select 'row ' || id || '=' || amount from orders union all
select '{SETTING}work_mem=' || setting from pg_file_settings where name = 'work_mem' union all
select '{SETTING}pg_hba=' || user_name[1] from pg_hba_file_rules where auth_method = 'reject'
"""


def now_ms():
    return time.time_ns() // 1_000_000


class Database(Connection):
    port, every_s, choose = 5432, 0.1, staticmethod(change_database)

    def read_state(self):
        state = dict(row.split("=") for row in self.query(_DATABASE_STATE))
        tables = self.query("select tablename from pg_tables where schemaname = 'public' and tablename != 'orders'")
        return state | {f"table {table}": ",".join(self.query(f"table {table}")) for table in tables}


class Uploads:
    """A shell in the volume of uploads. Names are in Latin-1. Methods raise OSError."""

    port, every_s, choose = 8000, 0.2, staticmethod(change_files)

    def __init__(self, connected):
        self._socket = connected
        self._responses = connected.makefile("rb")

    def close(self):
        self._responses.close()
        self._socket.close()

    def query(self, command):
        self._socket.sendall(f"{command}; echo {_END.decode()}$?\n".encode("latin-1"))
        lines = []
        for line in self._responses:
            if line == _END + b"0\n":
                return b"".join(lines)
            lines.append(line)
            if line.startswith(_END):
                break
        raise ConnectionError(f"{command!a}: {lines[-3:]}")

    def read_state(self):
        packed = base64.b64decode(self.query("umask 022; set -o pipefail; busybox tar c . | busybox base64"))
        with tarfile.open(fileobj=io.BytesIO(packed), encoding="latin-1") as archive:
            return {
                member.name.removeprefix("./"): (
                    DIRECTORY if member.isdir() else (member.mode, archive.extractfile(member).read().decode("latin-1"))
                )
                for member in archive
                if member.name != "."
            }


class Client:
    """Writes to one volume with a `Database` or `Uploads` connection.

    Attributes:
        failures: the errors that have ended or prevented a connection.
        losses: how the live volume differed from the ledger, whenever it did after a reconnect.
    """

    def __init__(self, protocol, address, rng):
        self.ledger = Ledger()
        self.failures = []
        self.losses = []
        self.acknowledged_sent_at = 0  # when the last acknowledged operation was sent
        self._protocol, self._address, self._rng = protocol, address, rng
        self._socket = self._connection = None
        self._lock = threading.RLock()
        self._may_reconnect = True

    def write_until(self, done):
        for number in itertools.count(1):
            with self._lock, contextlib.suppress(OSError):
                if self._connection is not None:
                    self._write(number)
                elif self._may_reconnect and (loss := self.ledger.observe(self._read(), now_ms())):
                    self.losses.append(loss)
            if done.wait(self._protocol.every_s):
                return self.disconnect()

    def await_write(self):
        since = now_ms()

        def describe():
            return f"a write to port {self._protocol.port}, after {self.failures[-1:]}"

        wait_until(lambda: self.acknowledged_sent_at > since, describe, _WITHIN_S)

    def hang_up(self):
        """End the wait for a server that is gone."""
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def bound_to_history(self):
        """Go on writing, but only on this connection. So nothing is written to the result of a restore unseen."""
        with self._lock:
            self._may_reconnect = False
        try:
            yield
        finally:
            self._may_reconnect = True

    @contextlib.contextmanager
    def paused(self):
        """Yield the volume's state, which stays as it is until the block ends."""
        with self._lock:
            (state,) = wait_until(lambda: [self._read()], "the volume's state", _WITHIN_S, tolerate=OSError)
            yield state

    def disconnect(self):
        with self._lock:
            self._close()

    def query(self, statement):
        with self._lock, self._connected() as connection:
            return connection.query(statement)

    def _write(self, number):
        command, steps = self._protocol.choose(self._rng, self.ledger.state, number)
        sent_at = now_ms()
        self.ledger.send(steps, sent_at)
        self.query(command)
        self.ledger.acknowledge(now_ms())
        self.acknowledged_sent_at = sent_at

    def _read(self):
        with self._connected(may_connect=True) as connection:
            return connection.read_state()

    @contextlib.contextmanager
    def _connected(self, may_connect=False):
        try:
            if self._connection is None:
                if not may_connect:  # the ledger must see the state first
                    raise ConnectionError("not connected")
                self._socket = socket.create_connection((self._address, self._protocol.port), _CONNECT_WITHIN_S)
                self._socket.settimeout(_WITHIN_S)
                self._connection = self._protocol(self._socket)
            yield self._connection
        except OSError as error:
            self.failures.append(error)
            self._close()
            raise

    def _close(self):
        if self._connection is not None:
            self._connection.close()
        self._connection = None
