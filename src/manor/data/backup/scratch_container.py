"""Run a copy of a service on scratch volumes, outside of lithos' supervision. Drills, restores and rehearsals use it.

The copy passes the same sandbox rules as the service. Its network is the namespace of the thread that starts it.
"""

from __future__ import annotations

import asyncio
import os
import select
import signal
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.polling import wait_for
from manor.host.container.pid_one import discards_signal
from manor.host.kernel import process
from manor.host.kernel.process import is_alive
from manor.host.lithos_files.container import DataVolume, ImagePath, Persistent, Volume
from manor.host.lithos_files.field_types import COMMAND_PREFIX, InstanceName
from manor.host.lithos_files.state import Ending, RecordStore, finished, read_life
from manor.lithos.events import RunProbe
from manor.lithos.instance.health_checks import Prober
from manor.lithos.instance.host import Host
from manor.lithos.instance.start import Request, command_record, kill_leftovers, remove, start, with_oom_cause
from manor.lithos.validation.resolve import resolve_instance
from manor.lithos.validation.results import Instance, ResolvedProbe

STOPS_WITHIN_S: Final = 300.0
POLL_S: Final = 0.2
# The checks of a start become rarer with its age.
_PROBE_INTERVAL_MIN_S: Final = 0.04
_PROBE_INTERVAL_MAX_S: Final = 5.0


def isolate(service: Instance, name: str, volumes: Path, writable: Collection[str]) -> Instance:
    """Return a copy of the service whose named volumes are in the directory `volumes`. Raises ManorError.

    Host directories that the service writes to are replaced by empty ones. Of the volumes with shipped files, only
    those in `writable` stay volumes; the others become the image's files.
    """
    config = replace(
        service.container,
        kind="CommandOrDaemon",
        volumes={path: _scratch_volume(volume, writable) for path, volume in service.container.volumes.items()},
        sysctls={name: value for name, value in service.container.sysctls.items() if not name.startswith("net.")},
        host_network=False,
        shared_network=None,
        internal=False,
    )
    limits = replace(service.limits, network="host", volumes_dir=str(volumes))
    own_name = InstanceName(service.name.sandbox, f"{COMMAND_PREFIX}{name}", os.getpid())
    instance, findings = resolve_instance(own_name, replace(service.entry, after=()), limits, config, service.image)
    if instance is None:
        raise ManorError("; ".join(finding.text for finding in findings if not finding.warning))
    return instance


def _scratch_volume(volume: Volume, writable: Collection[str]) -> Volume:
    if isinstance(volume, Persistent):
        return DataVolume()
    if not isinstance(volume, DataVolume):
        return volume
    if volume.ship and volume.name not in writable:
        return ImagePath(path=f"{volume.ship}/{volume.subpath}" if volume.subpath else volume.ship)
    return replace(volume, adopts=False)


def find_probe(instance: Instance) -> ResolvedProbe | None:
    """Return the check that tells whether a copy is healthy. Only the master can receive a `notify`."""
    return next((probe for probe in (instance.readiness, instance.health) if probe and not probe.probe.notify), None)


class ScratchContainer:
    """A started container. The caller must `close` it, and `remove_job` does so after a caller that was killed."""

    def __init__(self, instance: Instance, host: Host, job: str, log: Path) -> None:
        """Start an isolated instance. Raises StartRefused, LaunchFailed."""
        process.set_child_subreaper()
        record = replace(command_record(instance, host), job=job, output=str(log), scratch=True)
        started = start(Request(instance=instance, record=record, scratch_volumes=True), host)
        self.instance = instance
        self.record = started.record
        self.log = log
        # This is the result of the last health check that failed.
        self.check_failure = ""
        self._host = host
        self._container = started.container
        RecordStore(host.places.records).write(replace(started.record, state="running"))

    @property
    def is_running(self) -> bool:
        return is_alive(self.record.init_pid, self.record.init_start_time)

    def await_healthy(self, within_s: float, stays_up_s: float, address: str | None = None) -> str | None:
        """Return why it did not become healthy. Without a health check, it has to run for `stays_up_s`.

        Call it in the container's network namespace. Ports are checked at `address`, or else on the loopback.
        """
        return asyncio.run(self._await_healthy(within_s, stays_up_s, address))

    async def _await_healthy(self, within_s: float, stays_up_s: float, address: str | None) -> str | None:
        async def call(function: Callable[[], str | None]) -> str | None:
            return function()

        probe, prober, started_at = find_probe(self.instance), Prober(self._host, call), time.monotonic()
        record = replace(self.record, address=address)
        while self.is_running:
            age_s = time.monotonic() - started_at
            if probe is not None:
                done = await prober.run(RunProbe(self.instance, record, probe, False))
                if done.failure is None and not done.waited:
                    return None
                self.check_failure = done.failure or self.check_failure
                if age_s >= max(within_s, probe.probe.slow_start_s):
                    return f"it is not healthy after {age_s:.0f} s"
            elif age_s >= stays_up_s:
                return None
            await asyncio.sleep(min(max(_PROBE_INTERVAL_MIN_S, age_s / 10), _PROBE_INTERVAL_MAX_S))
        return "it has exited"

    def await_exit(self) -> Ending:
        select.select([self._container.pidfd], [], [])
        life = finished(read_life(self._host.places.files_of(self.record.id) / "life"), process.boottime())
        ending = with_oom_cause(life, self.record, self._host).ending
        assert ending is not None
        return ending

    def stop(self) -> str | None:
        """Let it shut down cleanly. Return why it did not."""
        number = signal.Signals[f"SIG{self.instance.container.stop_signal}"]
        is_deaf = self.record.main_pid is not None and discards_signal(self.record.main_pid, number)
        signal.pidfd_send_signal(self._container.pidfd, signal.SIGKILL if is_deaf else number)
        if not wait_for(lambda: not self.is_running, STOPS_WITHIN_S, POLL_S):
            return f"it does not stop within {STOPS_WITHIN_S:.0f} s"
        return None

    def close(self) -> None:
        """Kill it, if it still runs. Its record stays until `remove_job`."""
        kill_leftovers(self.record, self._host)
        os.waitpid(self._container.pid, 0)
        os.close(self._container.pidfd)


def remove_job(host: Host, job: str) -> None:
    """Kill and remove a job's containers, also those of a process that was killed."""
    for record in RecordStore(host.places.records).read_all()[0]:
        if record.job == job:
            kill_leftovers(record, host)
            remove(record, host, retired=True)
