"""The socket on which nginx reaches `upload_relay.py`, which runs only while there are uploads."""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

SOCKET_FILE: Final = "uploads"
# nginx sends this as the first header, with `ADDRESS:PORT TRIES[ tls=HOST][ instances=IP,IP-POSITION]`.
TARGET_HEADER: Final = "Manor-Target"
# For a sticky session, the relay adds this to the response, with the `IP:PORT` that has served it.
INSTANCE_HEADER: Final = "Manor-Instance"
_RETRY_S: Final = 10.0


def offer_relay(directory: Path) -> None:
    """Open the socket, and from then on start a relay whenever a connection waits."""

    def start_relays(listener: socket.socket | None) -> None:
        while True:
            if listener is not None:
                # Closing it after a failure makes nginx connect to the services itself.
                with listener, contextlib.suppress(OSError, subprocess.CalledProcessError):
                    _run_relays(listener)
            time.sleep(_RETRY_S)
            listener = _listen(directory)

    threading.Thread(target=start_relays, args=[_listen(directory)], daemon=True).start()


def _listen(directory: Path) -> socket.socket | None:
    """Take the place of an earlier runner's socket, without a gap."""
    path = directory / f"{SOCKET_FILE}.new"
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as listener:
        path.unlink(missing_ok=True)
        listener.bind(str(path))
        path.chmod(0o600)
        # When root starts nginx, its workers run as nobody.
        if os.geteuid() == 0:
            shutil.chown(path, "nobody")
        listener.listen(4096)
        path.rename(directory / SOCKET_FILE)
        return listener.dup()
    return None


def _run_relays(listener: socket.socket) -> None:
    command = [sys.executable, "-Im", f"{__package__}.upload_relay", str(listener.fileno())]
    waiting = select.poll()
    waiting.register(listener, select.POLLIN)
    while waiting.poll():
        subprocess.run(command, pass_fds=[listener.fileno()], check=True)
