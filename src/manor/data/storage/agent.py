"""The main loop of manor-storage.service. It never waits for Ceph, so it can always stop a lost volume's containers.

A restart leaves the volumes mounted, and the next process adopts them. SIGTERM releases them.
"""

from __future__ import annotations

import signal
import threading
import time
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from manor.data.storage.holder import Holder
from manor.data.storage.observer import Observer
from manor.host.ceph.config import read_config
from manor.host.ceph.pool import Pool
from manor.host.journal import log, log_to_journal
from manor.host.kernel.files import write_whole
from manor.host.kernel.threads import preload_msgspec_types
from manor.host.volumes.attached import STATUS_FILE, StorageStatus
from manor.host.volumes.presence import read_own_volumes
from manor.lithos.process_config import DEFAULT_MASTER_CONFIG
from manor.model.volumes.replication import StorageReport, volume_of
from manor.verwalter.volume_files import find_current_local_volume, own_volumes_file

_TICK_S: Final = 0.5


class Agent:
    def __init__(self, pool: Pool, master: Path) -> None:
        self._pool = pool
        self._own_volumes = own_volumes_file(master)
        self._find_local = partial(find_current_local_volume, master)
        self._observer = Observer(pool)
        self._is_stopping = False
        self._threads: dict[str, threading.Thread] = {}
        self._holders = {
            image: Holder(pool, image, self._find_local, device)
            for image, device in pool.mapped().items()
            if volume_of(image) is not None
        }

    def stop(self, *_signal: object) -> None:
        self._is_stopping = True

    def run(self) -> None:
        threading.Thread(target=self._observer.run, daemon=True).start()
        while self._holders or not self._is_stopping:
            try:
                self._tick()
            except OSError as error:
                log.error("%s", error)
            time.sleep(_TICK_S)

    def _tick(self) -> None:
        for holder in self._holders.values():
            holder.guard()
        own = read_own_volumes(self._own_volumes)
        assignments = (
            {} if self._is_stopping else {assignment.replication.image: assignment for assignment in own.assignments}
        )
        for image in [image for image, thread in self._threads.items() if not thread.is_alive()]:
            del self._threads[image], self._holders[image]
        for image in filter(volume_of, assignments.keys() - self._holders.keys()):
            self._holders[image] = Holder(self._pool, image, self._find_local)
        for image, holder in self._holders.items():
            holder.assignment = assignments.get(image)
            holder.is_shutting_down = self._is_stopping
            if image not in self._threads:
                self._threads[image] = threading.Thread(target=holder.run, daemon=True)
                self._threads[image].start()
        status = StorageStatus(at=time.monotonic(), report=self._report(), replicated=sorted(own.replicated))
        write_whole(STATUS_FILE, msgspec.json.encode(status))

    def _report(self) -> StorageReport:
        config = self._pool.config
        return StorageReport(
            is_running=not self._is_stopping,
            servers=sorted(config.servers),
            reserved_memory=config.daemon_memory if config.node in config.servers else 0,
            pool=self._observer.health,
            held={image: holder.report() for image, holder in sorted(self._holders.items())},
        )


def _crash(failure: threading.ExceptHookArgs) -> None:
    """Kill the agent when one of its threads fails.

    A volume must not stay without its probe. systemd starts the agent again.
    """
    log.critical("a thread has failed", exc_info=failure.exc_value)
    signal.raise_signal(signal.SIGKILL)


def main() -> None:
    log_to_journal()
    if (config := read_config()) is None:
        return
    threading.excepthook = _crash
    preload_msgspec_types()
    STATUS_FILE.parent.mkdir(exist_ok=True)
    agent = Agent(Pool(config), DEFAULT_MASTER_CONFIG)
    signal.signal(signal.SIGTERM, agent.stop)
    agent.run()


if __name__ == "__main__":
    main()
