"""The partition test. As a bridge command it can reach all three nodes and control their network."""

import subprocess
import time
from collections.abc import Callable

from ask import NODES, ask

ONE, TWO, THREE = NODES


def network(*words: str) -> None:
    subprocess.run(["vagga", "_network", *words], check=True)


def until(what: str, happens: Callable[[], bool]) -> None:
    """Nodes are given little time to answer, and on a busy machine some need a second chance."""
    deadline = time.monotonic() + 60
    while not happens():
        assert time.monotonic() < deadline, f"not so within a minute: {what}"
        time.sleep(0.05)


def written(node: str, value: str) -> bool:
    return (ask(node, {"write": value}, timeout_s=10) or {}).get("written", False)


def known(value: str, *nodes: str) -> bool:
    return all((ask(node, {}) or {}).get("value") == value for node in nodes)


until("all nodes answer", lambda: all(ask(node, {}) for node in NODES))
until("the first value is written", lambda: written(ONE, "first"))
until("all learn of it", lambda: known("first", *NODES))

network("isolate", "three")
until("two of three are enough", lambda: written(ONE, "second"))
until("both know it", lambda: known("second", ONE, TWO))
assert not written(THREE, "lost"), "one of three is not enough"
until("the others know nothing of that", lambda: known("second", ONE, TWO))

network("fullmesh")
until("the last value is written", lambda: written(TWO, "third"))
until("all learn of it", lambda: known("third", *NODES))
print("the register has kept its word")
