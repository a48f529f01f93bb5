"""Keep the agent's memory small, by tuning its libraries and the C allocator."""

from __future__ import annotations

import ctypes
import importlib
import os
from typing import Final

_NUMPY_ENVIRONMENT: Final = {
    "OPENBLAS_NUM_THREADS": "1",  # otherwise one idle thread per CPU
    "NUMPY_MADVISE_HUGEPAGE": "0",  # huge pages make the unused part of a chunk resident
}
_M_ARENA_MAX: Final = -8
_LIBC = ctypes.CDLL(None)


def prepare() -> None:
    """Call before numpy is imported, and before any thread starts."""
    if hasattr(_LIBC, "mallopt"):
        _LIBC.mallopt(_M_ARENA_MAX, 1)  # the GIL serialises allocation anyway
    _import_with("numpy", _NUMPY_ENVIRONMENT)


def preload_http_client() -> None:
    """Import aiohttp without its two copies of the CA bundle; `Credentials.ssl` loads one on demand.

    Call before any thread starts.
    """
    _import_with("aiohttp", {"SSL_CERT_FILE": os.devnull})


def _import_with(module: str, environment: dict[str, str]) -> None:
    saved = {name: os.environ[name] for name in environment if name in os.environ}
    os.environ.update(environment)
    importlib.import_module(module)
    for name in environment:
        del os.environ[name]
    os.environ.update(saved)


def trim() -> None:
    """Return freed heap memory, such as a large query's, to the kernel."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(0)
