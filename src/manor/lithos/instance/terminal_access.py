"""Let an `own-ids` command open the terminal that it shares with its caller by name, as /dev/stdout for example."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator

from manor.lithos.instance.host import Host
from manor.lithos.instance.own_ids import with_allocated_ids
from manor.lithos.validation.results import Instance


@contextlib.contextmanager
def lent_terminal(instance: Instance, host: Host) -> Iterator[None]:
    """Open the terminal on stdin to the command's group, which no user of the host is in. Raises StartRefused.

    It keeps its owner, so the container cannot change its mode.
    """
    before = os.fstat(0)
    with contextlib.suppress(OSError):  # the descriptors work without it
        os.fchown(0, -1, with_allocated_ids(instance, host).identity.on_host[1])
        os.fchmod(0, 0o660)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            os.fchmod(0, stat.S_IMODE(before.st_mode))
            os.fchown(0, -1, before.st_gid)
