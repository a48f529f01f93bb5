"""Runs in the guest: `write DIRECTORY` writes and verifies files, and `hog` takes all free memory. Neither ends."""

import mmap
import os
import sys
import time
from itertools import count
from pathlib import Path

MIB = 1 << 20
FILE_MIB = 32
FILES = 24


def write(directory):
    """Counts the MiB in /run. Every other file is written through mmap, which dirties pages despite `sync`."""
    filler = os.urandom(MIB - 8)
    for number in count():
        path = directory / str(number % FILES)
        if number >= FILES:
            with open(path, "rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                assert file.read(MIB) == (number - FILES).to_bytes(8, "big") + filler, path
        block = number.to_bytes(8, "big") + filler
        with open(path, "w+b", buffering=0) as file:
            file.truncate(FILE_MIB * MIB)
            with mmap.mmap(file.fileno(), 0) as mapping:
                for _ in range(FILE_MIB):
                    (mapping if number % 2 else file).write(block)
        with open(f"/run/written-{directory.name}", "a") as progress:
            print(FILE_MIB, file=progress)


def available_mib():
    lines = Path("/proc/meminfo").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("MemAvailable")) // 1024


def hog():
    """Leaves 100 MiB for four minutes, then grows until the kernel kills it."""
    taken = []
    greedy_at = time.monotonic() + 240
    while True:
        if time.monotonic() > greedy_at or available_mib() > 100:
            taken.append(b"x" * (8 * MIB))
        else:
            time.sleep(1)


if __name__ == "__main__":
    hog() if sys.argv[1] == "hog" else write(Path(sys.argv[2]))
