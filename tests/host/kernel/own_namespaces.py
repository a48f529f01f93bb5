"""Run tests that create mounts or links in a forked child with private namespaces."""

from __future__ import annotations

import os
import pickle
import traceback
from collections.abc import Callable
from typing import TypeVar

from manor.host.kernel import mounts, namespaces

T = TypeVar("T")


def in_own_namespaces(function: Callable[[], T], flags: int = namespaces.NEWNS) -> T:
    """What `function` returns, or its exception as an AssertionError with the traceback."""
    read_end, write_end = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            namespaces.unshare(flags)
            if flags & namespaces.NEWNS:
                mounts.make_private("/")
            answer: tuple[bool, object] = (True, function())
        except BaseException:
            answer = (False, traceback.format_exc())
        with open(write_end, "wb") as file:
            pickle.dump(answer, file)
        os._exit(0)
    os.close(write_end)
    value: T
    with open(read_end, "rb") as file:
        done, value = pickle.load(file)
    os.waitpid(pid, 0)
    assert done, value
    return value
