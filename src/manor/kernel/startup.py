"""Import modules in less time or memory."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
from collections.abc import Iterator


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Keep the garbage collector away from what the block creates. Imports make many objects and no garbage."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def preload_http_client() -> None:
    """Import aiohttp without its two copies of the CA bundle. An https request then needs its own context.

    Call before any thread starts.
    """
    import_with_environment("aiohttp", {"SSL_CERT_FILE": os.devnull})


def import_with_environment(module: str, environment: dict[str, str]) -> None:
    saved = {name: os.environ[name] for name in environment if name in os.environ}
    os.environ.update(environment)
    importlib.import_module(module)
    for name in environment:
        del os.environ[name]
    os.environ.update(saved)
