"""Keep the agent's memory small, by tuning its libraries and the C allocator.

Most of a new agent's memory is imported code, so YAML, gossip, encryption and alerting are imported on first use. Only
scraping, remote write and alerts load aiohttp.
"""

from __future__ import annotations

from typing import Final

from manor.host.kernel.heap import use_one_arena
from manor.host.kernel.startup import import_with_environment

_NUMPY_ENVIRONMENT: Final = {
    "OPENBLAS_NUM_THREADS": "1",  # otherwise one idle thread per CPU
    "NUMPY_MADVISE_HUGEPAGE": "0",  # huge pages make the unused part of a chunk resident
}


def prepare() -> None:
    """Call before numpy is imported, and before any thread starts."""
    use_one_arena()
    import_with_environment("numpy", _NUMPY_ENVIRONMENT)
