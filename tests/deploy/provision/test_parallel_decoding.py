"""Setup reads each node in its own thread, so several threads decode a type for the first time at once."""

import subprocess
import sys

DECODE_IN_THREADS = """
import sys, threading, msgspec
sys.setswitchinterval(1e-6)
for _ in range(30):
    inner = msgspec.defstruct("Inner", [(f"field{number}", "int", 0) for number in range(30)])
    outer = msgspec.defstruct("Outer", [("inner", inner | None, None), ("last", int, 0)])
    together, decoded = threading.Barrier(4), []
    def decode():
        together.wait()
        decoded.append(msgspec.json.decode(b'{"last": 1}', type=outer).last)
    threads = [threading.Thread(target=decode) for _ in range(4)]
    for thread in threads: thread.start()
    for thread in threads: thread.join()
    assert decoded == [1] * 4
"""


def test_the_first_decoding_of_a_type_does_not_crash_in_threads():
    assert subprocess.run([sys.executable, "-c", DECODE_IN_THREADS], timeout=120).returncode == 0
