"""Send requests to the running `probe`s of a node, through its /proc. That works the same under every engine."""

import contextlib
import itertools
import os
from collections import defaultdict

from tests.waiting import wait_until

_ARGUMENTS = ["/bin/probe", "serve"]
_NUMBERS = itertools.count()


class Probes:
    def __init__(self, cluster):
        self._cluster, self._node = cluster, cluster.names[0]

    def find(self):
        """Return the process ids in the node, by the name of their case."""
        found = defaultdict(set)
        for process in self._cluster.file(self._node, "/proc").iterdir():
            with contextlib.suppress(OSError):
                words = (process / "cmdline").read_text(errors="replace").split("\0")
                if words[1:3] == _ARGUMENTS:
                    found[words[3]].add(int(process.name))
        return found

    def kill(self, pids):
        self._cluster.run(self._node, "kill", "-KILL", *map(str, pids))

    def write(self, pids, mark):
        self._request(pids, f"write {mark}")

    def look(self, pids):
        """Return what each process has, as in `/ edited=one written=1a! layer=1a`.

        `/` says that the place is a directory, and `!` that another user cannot read the file.
        """
        return {pid: _summarise(response) for pid, response in self._request(pids, "look").items()}

    def _request(self, pids, request):
        """Return the responses. Raises OSError if a process has exited, or does not take requests yet."""
        number = next(_NUMBERS)
        directories = {pid: self._cluster.file(self._node, f"/proc/{pid}/root/dev/shm/probe") for pid in pids}
        for directory in directories.values():
            with open(os.open(directory / "requests", os.O_WRONLY | os.O_NONBLOCK), "w") as requests:
                requests.write(f"{number} {request}\n")

        def read_response(directory):
            lines = (directory / "response").read_text().splitlines() if "response" in os.listdir(directory) else []
            return lines if lines[-1:] == [f"end {number}"] else None

        return {
            pid: wait_until(lambda directory=directory: read_response(directory), f"a response to `{request}`")[:-1]
            for pid, directory in directories.items()
        }


def _summarise(lines):
    place, *lines = lines
    divider = lines.index("another user:")
    own, others = lines[:divider], lines[divider + 1 :]
    assert set(others) <= set(own), f"another user has more than root: {lines}"
    words = ["/"] if place.endswith("/") else []
    for line in own:
        word = line.removeprefix(place.rstrip("/")).lstrip("/")
        words.append(word if line in others else f"{word}!")
    return " ".join(words)
