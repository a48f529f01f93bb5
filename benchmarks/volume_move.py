"""The final pass of `manor volumes move`, during which the service is stopped: 1 GiB, of which 1 % has changed.

Both nodes are directories on this machine. The service's own stop and start, and the network, come on top.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

from benchmarks.measure import Row, Size, seconds
from manor.data.transfer.channel import Pass, Sender, pull


def _copy(source: Path, target: Path, kind: Pass) -> None:
    def command(node: Path, operation: str) -> list[str]:
        program = [sys.executable, "-m", "manor.verwalter.volume_files"]
        return [*program, f"--master={node}/master.yaml", operation, "db/data"]

    key = os.urandom(32)
    sender = Sender(key, lambda _volume, operation: command(source, operation))
    pull(sender.respond, key, "db/data", kind, command(target, "receive"))


def run(size: Size) -> Iterable[Row]:
    mib = 1024 if size is Size.FULL else 4
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        source, target = Path(directory, "a"), Path(directory, "b")
        for node in (source, target):
            (node / "sandboxes").mkdir(parents=True)
            (node / "master.yaml").write_text("{}")
            (node / "sandboxes/db.yaml").write_text(f"image-dir: /images\nown-ids: true\nvolumes-dir: {node}/volumes\n")
        (data := source / "volumes/data").mkdir(parents=True)

        def write(numbers: range) -> None:
            for number in numbers:
                (data / str(number)).write_bytes(os.urandom(1 << 20))

        write(range(mib))
        _copy(source, target, "send")
        write(range(0, mib, 100))
        ours = seconds(lambda: _copy(source, target, "send-in-place"))
        cold_copy = ["sh", "-ec", 'rsync -a "$0" "$1"; sync -f "$1"', str(data), f"{directory}/cold"]
        theirs = seconds(lambda: subprocess.run(cold_copy, check=True))
    yield Row("final pass of a volume move", ours, "s", "rsync of the stopped volume", theirs, note=f"{mib} MiB")
