"""Deploy migrations, roll back with data and undo that, in random order and with random faults."""

import random
from collections import Counter
from typing import NamedTuple

from tests.restores.shop import PHASES, WEB, WITHIN_S, orders_of, printed
from tests.waiting import wait_until

_FAULTS = ("none", "none", "killed command", "power loss")


class History(NamedTuple):
    """A release, with the orders that were acknowledged on its data."""

    code: int
    orders: frozenset


class RollbackTrial:
    """Methods raise AssertionError for a mixed pair, a row without its upload, or an order in the wrong history."""

    def __init__(self, shop, seed):
        self.counts = Counter()
        self._shop = shop
        self._rng = random.Random(seed)
        self._live = History(1, frozenset({shop.order()}))
        # A rollback and its undoing both exchange the live history with this one.
        self._other = None
        self._undo = None
        self._last_code = 1

    def step(self):
        if self._other is None or self._rng.random() < 0.2:
            self._deploy()
        if self._undo is not None and (self._other.code > self._live.code or self._rng.random() < 0.3):
            self._exchange("undo", self._undo)
        else:
            self._exchange("rollback", ["rollback", f"v{self._other.code}", "--with-data", "--yes"])

    def _deploy(self):
        """Deploy without traffic, because old code does serve on the new schema during an update."""
        self._last_code += 1
        self._shop.deploy(self._last_code, "--version", f"v{self._last_code}")
        self._other, self._undo = self._live, None
        self._live = History(self._last_code, self._live.orders | {self._shop.order()})
        self.counts["deployments"] += 1

    def _exchange(self, kind, words):
        shop, live, other = self._shop, self._live, self._other
        fault = self._rng.choice(_FAULTS)
        print(f"{kind}, with the fault: {fault}", flush=True)
        with shop.traffic(may_fail=fault == "power loss") as responses:
            if fault == "none":
                shop.manor(*words, status=None)
            elif shop.interrupt(PHASES[self._rng.randrange(len(PHASES)) :], *words) and fault == "power loss":
                shop.power_cycle(self._rng.choice(shop.cluster.names))
            shop.await_operations()
        last = next(response for response in reversed(responses) if response.port == WEB and response.code)
        live, other = (one._replace(orders=one.orders | orders_of(responses, str(one.code))) for one in (live, other))
        is_exchanged = last.code == str(other.code)
        if is_exchanged:
            live, other = other, live
            self._undo = printed("to go back", self._result())
        rows = shop.amounts().keys()
        assert live.orders <= rows, f"acknowledged orders are missing: {sorted(live.orders - rows)}"
        assert rows.isdisjoint(other.orders - live.orders), "it has orders of the other history"
        self._live, self._other = live, other
        outcome = "done" if is_exchanged else "not done"
        self.counts.update({"steps": 1, f"{kind} {outcome}, fault: {fault}": 1, "responses": len(responses)})
        self.counts["failed requests during a power loss"] += sum(not response.code for response in responses)

    def _result(self):
        def finished():
            output = self._shop.manor("volumes", "wait", "shop/pgdata", status=None)
            return "to go back" in output and output

        return wait_until(finished, "the way back", WITHIN_S)

    def describe_counts(self):
        return "\n".join(f"{count:6} {name}" for name, count in sorted(self.counts.items()))
