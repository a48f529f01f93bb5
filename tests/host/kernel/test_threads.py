"""Threads that decode the same types at once."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import sys, threading, msgspec
from manor.host.kernel.threads import preload_msgspec_types

def made(number):
    part = msgspec.defstruct(f"Part{number}", [("x", int, 0), ("y", dict[str, list[int]], {})])
    fields = [("a", part | None, None), ("b", dict[str, part], {}), ("c", list[part], [])]
    return msgspec.defstruct(f"Whole{number}", fields)

kinds = [made(number) for number in range(3000)]
preload_msgspec_types()
sys.setswitchinterval(1e-6)

def decode():
    for kind in kinds:
        together.wait()
        msgspec.json.decode(b'{"a": {"x": 1}, "b": {"k": {"x": 2}}, "c": [{"x": 3}]}', type=kind)

together = threading.Barrier(3)
threads = [threading.Thread(target=decode) for _ in range(3)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
"""


def test_types_that_are_known_can_be_decoded_by_many_at_once() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
