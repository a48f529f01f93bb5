"""Change a mount that a running program uses. The kernel refuses that for as long as a file on it is open."""

import errno

from manor.host.kernel import mounts
from tests.waiting import wait_until


def make_read_only(path):
    _when_idle(path, lambda: mounts.mount("none", path, "none", mounts.MS_REMOUNT | mounts.MS_RDONLY))


def unmount(path):
    _when_idle(path, lambda: mounts.unmount(path))


def _when_idle(path, change):
    def attempt():
        try:
            change()
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            return False
        return True

    wait_until(attempt, f"no file is open on {path}")
