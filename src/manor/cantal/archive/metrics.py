"""The metrics that are archived: those that the web UI's project and node pages plot."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

_APPLICATION_SERIES_MAX: Final = 1_000


@dataclass(frozen=True, slots=True)
class ArchivedMetric:
    """How one metric is downsampled."""

    name: str
    # A new series with this label has just started at zero, so its first sample is an increase. Other series, such as
    # a scrape target's, may have been counting long before they were first seen.
    from_zero_with: str = ""
    summed_over: str = ""  # a label that is not archived
    omit_idle: bool = False  # skip minutes without an increase
    # `increase` is counted on raw samples too. Extrapolation would miss a burst that is a series' first sample.
    exact_increase: bool = False
    series_max: int = 5_000  # at a time

    @property
    def is_counter(self) -> bool:
        return self.name.endswith(("_total", "_bucket", "_count", "_sum"))


_KERNEL: Final = (
    "container_cpu_usage_seconds_total",
    "container_memory_working_set_bytes",
    "node_cpu_seconds_total",
    "node_disk_read_bytes_total",
    "node_disk_written_bytes_total",
    "node_filesystem_avail_bytes",
    "node_filesystem_free_bytes",
    "node_filesystem_size_bytes",
    "node_memory_MemAvailable_bytes",
    "node_memory_MemTotal_bytes",
    "node_network_receive_bytes_total",
    "node_network_transmit_bytes_total",
)
_LITHOS: Final = ("lithos_starts_total", "lithos_failures_total", "lithos_oom_kills_total")
_APPLICATION: Final = ("http_requests_total", "http_request_duration_seconds_bucket", "http_request_seconds_bucket")
_LATENCY: Final = tuple(f"manor_ingress_request_duration_seconds_{part}" for part in ("bucket", "count", "sum"))

ARCHIVED: Final = {
    metric.name: metric
    for metric in (
        *(ArchivedMetric(name) for name in _KERNEL),
        *(ArchivedMetric(name, from_zero_with="sandbox") for name in _LITHOS),
        *(ArchivedMetric(name, from_zero_with="sandbox", series_max=_APPLICATION_SERIES_MAX) for name in _APPLICATION),
        # Every release adds ingress series, which outlive it.
        *(ArchivedMetric(name, from_zero_with="role", summed_over="version") for name in _LATENCY),
        ArchivedMetric("manor_ingress_requests_total", from_zero_with="role", omit_idle=True, exact_increase=True),
    )
}
