"""Create and join namespaces, using short-lived threads where the caller must stay outside.

Namespaces are joined with `setns`, because `ip netns exec` remounts `/sys` and hides the cgroup mounts.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from manor.host.kernel import mounts, syscalls
from manor.host.kernel.cpu_meter import with_current_meter

T = TypeVar("T")

# linux/sched.h
NEWNS: Final = 0x0002_0000
NEWCGROUP: Final = 0x0200_0000
NEWUTS: Final = 0x0400_0000
NEWIPC: Final = 0x0800_0000
NEWUSER: Final = 0x1000_0000
NEWPID: Final = 0x2000_0000
NEWNET: Final = 0x4000_0000


def enter(namespace: int | str | Path, flags: int = 0) -> None:
    """Join a namespace, given by its file (/proc/PID/ns/KIND), a descriptor of it, or a pidfd with flags.

    Holds for the calling thread only; a pid namespace holds for its children. A user namespace, and a mount
    namespace, can be joined only by a process of one thread.
    """
    if isinstance(namespace, int):
        syscalls.check(syscalls.libc.setns(namespace, flags))
        return
    fd = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    try:
        syscalls.check(syscalls.libc.setns(fd, flags), namespace)
    finally:
        os.close(fd)


def unshare(flags: int) -> None:
    """Move into new namespaces: the calling thread only; a new pid namespace begins with its next child."""
    syscalls.check(syscalls.libc.unshare(flags))


def in_network_namespace(namespace: int | str | Path, function: Callable[[], T]) -> T:
    """Call `function` in a thread that has joined a network namespace; sockets made there stay there.

    What reads /proc/sys/net sees that namespace's values. Exceptions come back to the caller.
    """

    def inside() -> T:
        enter(namespace, NEWNET)
        return function()

    return _in_own_thread(inside)


def enter_private_mounts() -> None:
    """Give the calling thread its own mount namespace and working directory, for the rest of its life."""
    unshare(NEWNS)
    mounts.make_slave("/")


def with_private_mounts(function: Callable[[], T]) -> T:
    """Call `function` in a thread with its own mount namespace and working directory.

    Only that thread and the processes it starts see its mounts, so they need no cleanup, even after a crash.
    """

    def inside() -> T:
        enter_private_mounts()
        return function()

    return _in_own_thread(inside)


def new_network_namespace() -> int:
    """A network namespace that lives as long as this descriptor, or a process in it."""

    def make() -> int:
        unshare(NEWNET)
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    return _in_own_thread(make)


def _in_own_thread(function: Callable[[], T]) -> T:
    results: list[T] = []
    errors: list[BaseException] = []
    function = with_current_meter(function)

    def run() -> None:
        try:
            results.append(function())
        except BaseException as error:  # handed to the caller below
            errors.append(error)

    thread = threading.Thread(target=run, name="namespace")
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]
