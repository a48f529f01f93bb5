"""Importing manor supplies the functions that some builds of Python lack."""

import subprocess
import sys

PROGRAM = """
import _signal, posix
for name in "memfd_create", "pidfd_open", "P_PIDFD", "MFD_CLOEXEC", "pidfd_send_signal":
    vars(posix).pop(name, None), vars(_signal).pop(name, None)
import site; site.main()
import os, subprocess
assert not hasattr(os, "pidfd_open")
import manor, sys
assert hasattr(os, "pidfd_open") and "ctypes" not in sys.modules
from manor.host.kernel import pidfds
memory = os.memfd_create("name")
print(os.readlink(f"/proc/self/fd/{memory}"), os.get_inheritable(memory))
child = subprocess.Popen(["sleep", "60"])
pidfd = pidfds.open_pidfd(child.pid)
pidfds.send_signal(pidfd, 9)
print(pidfds.wait_readable(pidfd), pidfds.reap(pidfd))
try:
    _signal.pidfd_send_signal(pidfd, 0)
except ProcessLookupError:
    print("gone")
"""


def test_memfds_and_pidfds_work_without_the_standard_functions():
    output = subprocess.check_output([sys.executable, "-S", "-c", PROGRAM], text=True)
    assert output.splitlines() == ["/memfd:name (deleted) False", "True 9", "gone"]
