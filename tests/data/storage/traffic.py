"""Clients that write to the ledger through every node, and the two invariants of replicated volumes."""

import contextlib
import http.client
import itertools
import json
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tests.waiting import NODE_ERRORS, wait_until

PORT = 8000
FILE_STORES = ("uploads", "sqlite")
ALL_STORES = (*FILE_STORES, "postgres", "mariadb")
_WRITES_MAX = 100_000  # of each client


class Write(NamedTuple):
    store: str
    entry: int
    position: int
    began: float
    ended: float


def request(address, method, path, timeout_s=3):
    """Raises OSError."""
    with contextlib.closing(http.client.HTTPConnection(address, PORT, timeout=timeout_s)) as connection:
        try:
            connection.request(method, path)
            return json.load(connection.getresponse())
        except (http.client.HTTPException, ValueError) as error:
            raise OSError(str(error)) from error


class Traffic:
    def __init__(self, addresses, stores):
        self.acknowledged = []
        self._addresses = addresses
        self._stores = stores
        self._entries = itertools.count(time.time_ns() // 1000)

    def write(self, address, store, timeout_s=3):
        entry, began = next(self._entries), time.monotonic()
        position = request(address, "POST", f"/{store}/{entry}", timeout_s)
        self.acknowledged.append(Write(store, entry, position, began, time.monotonic()))

    @contextlib.contextmanager
    def running(self):
        done = threading.Event()

        def keep_writing(address):
            for store in itertools.islice(itertools.cycle(self._stores), _WRITES_MAX):
                if done.wait(0.5):
                    return
                with contextlib.suppress(OSError):
                    self.write(address, store, timeout_s=10)

        with ThreadPoolExecutor(len(self._addresses)) as pool:
            clients = [pool.submit(keep_writing, address) for address in self._addresses]
            try:
                yield self
            finally:
                done.set()
        for client in clients:
            client.result()

    def wait_for_writes(self, within_s=300):
        """Return the seconds until every store has acknowledged a new write."""
        since = time.monotonic()

        def have_all_written():
            return {write.store for write in self.acknowledged[-200:] if write.began > since} == set(self._stores)

        wait_until(have_all_written, "new writes", within_s=within_s, tolerate=NODE_ERRORS)
        return time.monotonic() - since

    def lost(self, address):
        """The acknowledged writes that cannot be read back."""
        writes = list(self.acknowledged)

        def read_all():
            return {store: set(request(address, "GET", f"/{store}", 120)) for store in self._stores}

        stored = wait_until(read_all, "the stored entries", within_s=300, tolerate=NODE_ERRORS)
        return [write for write in writes if write.entry not in stored[write.store]]

    def forks(self):
        """The positions that were given out twice, as by two writers that do not see each other."""
        counts = Counter((write.store, write.position) for write in self.acknowledged)
        return [position for position, count in counts.items() if count > 1]
