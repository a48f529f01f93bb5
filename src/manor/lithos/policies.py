"""The supervisor's rules for a container: when to probe, how long to drain, and whether to restart. Pure."""

from __future__ import annotations

from typing import Final

from manor.host.lithos_files.container import ContainerConfig
from manor.host.lithos_files.state import Drain, Ending, Record
from manor.lithos.validation.results import Instance, ResolvedProbe

FIRST_PROBES_S: Final = 0.2  # the default readiness interval starts here, and grows with the time since the start
FIRST_CONNECTS_S: Final = 0.02  # likewise for `tcp`, which costs a closed port nothing
REQUESTS_WITHIN_S: Final = 30.0  # for those that a retiring instance has begun
TRANSFERS_WITHIN_S: Final = 90.0  # for its downloads and uploads that make progress


def probe_interval_s(settled: ResolvedProbe, uptime_s: float, *, starting: bool) -> float:
    """Return the time between two runs of a probe."""
    probe = settled.probe
    if starting and uptime_s < probe.start_period:
        return probe.start_interval
    if starting and probe.interval is None:
        first_s = FIRST_PROBES_S if probe.tcp is None else FIRST_CONNECTS_S
        return min(settled.interval_s, max(first_s, uptime_s / 10))
    return settled.interval_s


def first_probe_in_s(settled: ResolvedProbe, uptime_s: float, *, starting: bool) -> float:
    """Return the time until a probe's first run.

    Readiness counts from the process's start, so that no reload delays it.
    """
    if not starting:
        return settled.interval_s
    if settled.probe.timing == "eager":
        return 0.0
    return max(0.0, probe_interval_s(settled, 0.0, starting=True) - uptime_s)


def is_probe_program_due(settled: ResolvedProbe, uptime_s: float) -> bool:
    """Return whether a probe's program must exist by now.

    An entrypoint may install it during `start-period`, and an eager probe runs before the entrypoint has done anything.
    """
    probe = settled.probe
    return probe.timing == "docker" and uptime_s >= probe.slow_start_s


def requests_within_s(record: Record, drain: Drain) -> float:
    """Return how long a drain waits for the requests in progress."""
    return max(REQUESTS_WITHIN_S, record.kill_timeout if drain.request_ports else 0.0)


def longest_stop_s(record: Record) -> float:
    return record.pre_stop_delay + record.hooks.pre_stop_timeout + record.kill_timeout


def is_restarted(instance: Instance, record: Record, ending: Ending, restarts: int) -> bool:
    """Return whether a container that has exited by itself starts again, after that many restarts."""
    config = instance.container
    if config.restart == "auto":
        stops_on_error = instance.entry.stop_on_error == record.boot_id and config.health is None
        is_final = ending.code == 0 or (stops_on_error and ending.is_crash)
        return not is_final or _has_listened(config, record)
    if config.restart == "on-failure":
        return ending.code != 0 and (config.restart_limit is None or restarts < config.restart_limit)
    return config.restart == "always"


def _has_listened(config: ContainerConfig, record: Record) -> bool:
    """Return whether it became ready by accepting a connection, and not merely at the deadline. Then it is no job."""
    probe = config.readiness
    if probe is None or probe.port is None or record.ready_at is None:
        return False
    return probe.on_deadline != "ready" or record.ready_at < record.process_started_at + probe.deadline
