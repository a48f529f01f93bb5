"""Keep the agent's memory small, by tuning its libraries and the C allocator."""

from __future__ import annotations

import importlib
import os
from typing import Final

from manor.kernel.heap import trim as trim
from manor.kernel.heap import use_one_arena

_NUMPY_ENVIRONMENT: Final = {
    "OPENBLAS_NUM_THREADS": "1",  # otherwise one idle thread per CPU
    "NUMPY_MADVISE_HUGEPAGE": "0",  # huge pages make the unused part of a chunk resident
}


def prepare() -> None:
    """Call before numpy is imported, and before any thread starts."""
    use_one_arena()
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
