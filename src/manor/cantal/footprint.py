"""Keep the agent's memory small, by tuning its libraries and the C allocator."""

from __future__ import annotations

import ctypes
import importlib
import os
from typing import Final

_IMPORT_ENVIRONMENT: Final = {
    "OPENBLAS_NUM_THREADS": "1",  # otherwise one idle thread per CPU
    "NUMPY_MADVISE_HUGEPAGE": "0",  # huge pages make the unused part of a chunk resident
    "SSL_CERT_FILE": os.devnull,  # aiohttp parses the CA bundle twice on import; `Credentials.ssl` loads it on demand
}
_M_ARENA_MAX: Final = -8
_LIBC = ctypes.CDLL(None)


def prepare() -> None:
    """Call before numpy or aiohttp is imported, and before any thread starts."""
    if hasattr(_LIBC, "mallopt"):
        _LIBC.mallopt(_M_ARENA_MAX, 1)  # the GIL serialises allocation anyway
    saved = {name: os.environ[name] for name in _IMPORT_ENVIRONMENT if name in os.environ}
    os.environ.update(_IMPORT_ENVIRONMENT)
    for module in ("numpy", "aiohttp"):
        importlib.import_module(module)
    for name in _IMPORT_ENVIRONMENT:
        del os.environ[name]
    os.environ.update(saved)


def trim() -> None:
    """Return freed heap memory, such as a large query's, to the kernel."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(0)
