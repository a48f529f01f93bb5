"""prometheus_client's metrics, for daemons that publish them in multiprocess files.

The library's `__init__` also imports its HTTP server and client, which take 3 MiB with OpenSSL.
"""

# ruff: noqa: E402
from manor.host.kernel.startup import defer_package_init

defer_package_init("prometheus_client")

from prometheus_client import multiprocess
from prometheus_client.metrics import Counter, Gauge, Histogram
from prometheus_client.registry import CollectorRegistry

__all__ = ["CollectorRegistry", "Counter", "Gauge", "Histogram", "multiprocess"]
