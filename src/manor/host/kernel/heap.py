"""Keep a daemon's C heap small. These do nothing without glibc."""

from __future__ import annotations

from typing import Final

from manor.host.kernel.syscalls import libc

_M_ARENA_MAX: Final = -8


def use_one_arena() -> None:
    """Call before any thread starts. The GIL serialises allocation anyway."""
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_ARENA_MAX, 1)


def trim() -> None:
    """Return freed memory, such as a large query's or upload's, to the kernel."""
    if hasattr(libc, "malloc_trim"):
        libc.malloc_trim(0)
