"""Deploy migrations, roll back with data and undo that, in random order and with random faults."""

import random
from collections import Counter
from typing import NamedTuple

from tests.restores.shop import PHASES, WEB, WITHIN_S, orders_of, printed
from tests.restores.site import delete_replaced
from tests.waiting import wait_until

_FAULTS = ("none", "none", "killed command", "power loss")
# An order has the first amount until a migration gives it the second.
_ORDERED, _MIGRATED = 7, 0


class History(NamedTuple):
    """A release, with the orders that were acknowledged on its data, and the amounts that each may have."""

    code: int
    amounts: dict

    def with_orders(self, orders, amounts=(_ORDERED,)):
        return self._replace(amounts=self.amounts | dict.fromkeys(orders, amounts))


class RollbackTrial:
    """Methods raise AssertionError for a mixed pair, a row without its upload, or an order that is wrong.

    A step must take effect unless a node loses power. Then it may also leave everything as it was.
    """

    def __init__(self, shop, seed):
        self.counts = Counter()
        self._shop = shop
        self._rng = random.Random(seed)
        self._live = History(1, {}).with_orders([shop.order()])
        # A rollback and its undoing both exchange the live history with this one.
        self._other = None
        self._undo = None
        self._last_code = 1
        # These orders came in around the beginning of an update, so the history before it may have them too.
        self._undated = set()

    def step(self):
        if self._other is None or self._rng.random() < 0.2:
            self._deploy()
        if self._undo is not None and (self._other.code > self._live.code or self._rng.random() < 0.3):
            self._exchange("undo", self._undo)
        else:
            self._exchange("rollback", ["rollback", f"v{self._other.code}", "--with-data", "--yes"])

    def _deploy(self):
        """Deploy under traffic, so that the moment to return to falls between a row and its upload now and then."""
        self._last_code += 1
        # Old code does serve on the new schema during an update.
        with self._shop.traffic(may_fail=True, may_mix=True) as responses:
            self._shop.deploy(self._last_code, "--version", f"v{self._last_code}")
        old, new = (orders_of(responses, str(code)) for code in (self._live.code, self._last_code))
        self._undated |= old
        self._other, self._undo = self._live, None
        migrated = History(self._last_code, {}).with_orders(self._live.amounts, (_MIGRATED,))
        self._live = migrated.with_orders(old, (_ORDERED, _MIGRATED)).with_orders(new)
        self.counts["deployments"] += 1

    def _exchange(self, kind, words):
        shop, live, other = self._shop, self._live, self._other
        fault = self._rng.choice(_FAULTS)
        print(f"{kind}, with the fault: {fault}", flush=True)
        output = ""
        with shop.traffic(may_fail=fault == "power loss") as responses:
            if fault == "none":
                output = shop.manor(*words)
            elif shop.interrupt(PHASES[self._rng.randrange(len(PHASES)) :], *words) and fault == "power loss":
                shop.power_cycle(self._rng.choice(shop.cluster.names))
            if not output:
                shop.await_operations()
        last = next(response for response in reversed(responses) if response.port == WEB and response.code)
        live, other = (one.with_orders(orders_of(responses, str(one.code))) for one in (live, other))
        is_exchanged = last.code == str(other.code)
        assert is_exchanged or fault == "power loss", f"the {kind} has not taken effect"
        if is_exchanged:
            live, other = other, live
            self._undo = printed("to go back", output or self._result())
        rows = shop.amounts()
        wrong = {order: rows.get(order) for order, amounts in live.amounts.items() if rows.get(order) not in amounts}
        assert not wrong, f"acknowledged orders are missing, or have the other history's amount: {wrong}"
        foreign = rows.keys() & other.amounts.keys() - live.amounts.keys() - self._undated
        assert not foreign, f"it has orders of the other history: {sorted(foreign)}"
        delete_replaced(shop.cluster, shop.volumes)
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
