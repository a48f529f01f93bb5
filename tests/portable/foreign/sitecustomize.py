"""Make this Python look like that of an Apple silicon Mac, which has none of Linux's functions, files or system calls.

Python imports this module at startup if its directory is in PYTHONPATH.
"""

import _signal
import ctypes
import errno
import os
import platform
import posix
import re
import select
import signal
import socket
import sys
import sysconfig
import time
import types

LINUX_ONLY = re.compile(
    r"O_(PATH|TMPFILE|NOATIME|DIRECT)|.*xattr|XATTR_.*|memfd_create|MFD_.*|pidfd_.*|P_PIDFD|eventfd.*|sched_[gs]et.*"
    r"|unshare|setns|CLONE_.*|splice|copy_file_range|pipe2|posix_f(advise|allocate)|fdatasync|getrandom|waitid"
    r"|[gs]etres[ug]id|ST_NO(EXEC|DEV)|SIGRT(MIN|MAX)|SIGPWR|sigwaitinfo|sigtimedwait|epoll|EPOLL.*|POLLRDHUP"
    r"|CLOCK_BOOTTIME|pthread_getcpuclockid|AF_(NETLINK|PACKET)|SOCK_(CLOEXEC|NONBLOCK)|SO_(PEERCRED|PASSCRED)"
    r"|TCP_(KEEPIDLE|USER_TIMEOUT|CORK)"
)
LINUX_FILES = ("/proc/", "/sys/", "/etc/os-release", "/usr/lib/os-release")
LINUX_SYMBOLS = {"prctl", "unshare", "setns", "memfd_create", "inotify_init1", "signalfd", "umount2", "capset"}


def refuse_linux(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(LINUX_FILES):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event == "ctypes.dlsym" and arguments[1] in LINUX_SYMBOLS:
        raise AttributeError(f"symbol not found: {arguments[1]}")
    if event == "subprocess.Popen" and os.path.basename(arguments[0]) == "bwrap":  # it is called by its full path
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


sysconfig.get_config_vars()  # they are stored under the platform's name
ctypes.CDLL(None)
for module in (os, posix, signal, _signal, select, socket, time):
    for name in list(filter(LINUX_ONLY.fullmatch, vars(module))):
        delattr(module, name)
sys.platform = "darwin"
sys.modules.update(dict.fromkeys(["acme", "cbor2", "cryptography", "josepy", "re2"]))  # installed only on Linux
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
os.uname = lambda: posix.uname_result(("Darwin", "laptop", "24.0.0", "", "arm64"))
platform.machine = lambda: "arm64"
sys.addaudithook(refuse_linux)
