"""Startup and shutdown of the master process: locking, reading the config, finding containers to adopt, cleanup.

The notify directory is mounted into containers, not the socket, so that a new master can replace the socket.
`master.pid` is unreadable to other users, who could otherwise lock it and keep a master from starting.

A reload re-executes the master, unless only the entries of existing processes files have changed. It waits for the
starts that make progress, and leaves the others to the next master. Each container's init writes the exit status to its
`life` file, so it does not matter which master started it, or whether one ran when it exited. `READY=1` is lost while
no master runs, so an instance that was starting then counts as ready at its `deadline`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import msgspec

from manor.host.container import seccomp, seccomp_allowlist
from manor.host.container.launch import parse_pids
from manor.host.kernel import cgroups, process
from manor.host.kernel.files import UNFINISHED
from manor.host.kernel.process import is_alive
from manor.host.kernel.sd_notify import notify
from manor.host.kernel.threads import grow_descriptor_table
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.host.lithos_files.state import InstanceStatus, Record, RecordStore, read_life, read_status
from manor.lithos.errors import Fatal
from manor.lithos.instance.host import Host, is_on_tmpfs, join_group, leave_group, prepare, require_root, take_down
from manor.lithos.instance.image_layers import drop_unused_layers
from manor.lithos.instance.kept_layers import unmount_kept_roots
from manor.lithos.instance.notify import NotifySockets
from manor.lithos.instance.sockets import SharedSockets
from manor.lithos.instance.start import kill_leftovers, with_pids
from manor.lithos.log import log, open_log
from manor.lithos.master.bootstrap import PROCESS_NAME, read_master_config
from manor.lithos.master.lock import MasterLock
from manor.lithos.master.loop import Master, Outcome
from manor.lithos.master.publish import Metrics, append_config
from manor.lithos.master.reserve import SpaceReserve
from manor.lithos.master.threads import in_thread
from manor.lithos.network.bridge import make_bridge, remove_bridge
from manor.lithos.network.router import Router
from manor.lithos.validation.machine_config import Configured, read_configured, wanted
from manor.lithos.validation.report import find_programs
from manor.lithos.validation.resolve import has_secrets
from manor.lithos.validation.results import DesiredState


class MasterProcess:
    """One run of the master. Call `live`; if it returns True, call `prepare_execution` and re-execute."""

    def __init__(self, config: MasterConfig, places: Places, *, log_stderr: bool, log_level: str | None) -> None:
        """Prepare the host and take the master lock. Raises Fatal."""
        require_root(PROCESS_NAME)
        process.set_child_subreaper()
        process.set_name(PROCESS_NAME)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)
        self._places, self._installation = places, _installation()
        self._host = prepare(config, places)
        SpaceReserve(places.runtime).balance()
        open_log(config, places.logs, level=log_level, to_stderr=log_stderr, is_master=True)
        try:
            self._lock = MasterLock.take(places.pid_file)
            # A master that was killed while writing leaves unfinished files.
            for path in places.runtime.glob(f"{UNFINISHED}*"):
                path.unlink(missing_ok=True)
            join_group(self._host)
        except Fatal as error:
            log.error("Fatal error: %s", error)
            raise
        self._sockets = SharedSockets()
        self._compiler = threading.Thread(target=_compile_default_filter, args=(places.filters,))
        self._notices = NotifySockets(places.notify)
        if not is_on_tmpfs(places.runtime):
            log.warning("runtime-dir %s is not on tmpfs: no container with secrets can start", places.runtime)

    def live(self) -> bool:
        """Supervise containers. Return False after a clean stop, and True if the process is to re-execute."""
        host = self._host
        configured = self._configured = read_configured(self._places)
        _log_problems(configured, self._places)
        for address in self._sockets.find_inherited():
            log.info("Inherited the socket %s", address)
        self._notices.find_inherited()
        groups = self._groups()
        records, leftovers = self._take_over()
        desired = wanted(configured, [record for record in records if record.boot_id == process.boot_id()])
        self._clear_groups(groups, desired)
        grow_descriptor_table(1024 + 4 * len(desired.instances))
        self._make_ready(configured, desired)
        if _has_bridge(configured):
            try:
                make_bridge(host.config)
            except Fatal as error:
                # The master carries on. A start that needs the bridge fails with its own error.
                log.error("%s", error)
        metrics = self._metrics = Metrics(self._places.metrics, _count_entries(configured))
        master = Master(
            host,
            desired,
            metrics=metrics,
            sockets=self._sockets,
            notices=self._notices,
            earlier=self._earlier(),
            bridged=_has_bridge(configured),
            check_restart=self._check_restart,
            reconfigure=self._reconfigure,
            sandboxes={
                name: sandbox.document.value
                for name, sandbox in configured.sandboxes.items()
                if sandbox.document and sandbox.processes
            },
        )
        drop_unused_layers(self._places.layers, [*master.images_needed(), *(record.image for record in records)])
        if self._compiler.is_alive():
            self._compiler.join()
        outcome = asyncio.run(master.run(records, leftovers))
        if outcome is Outcome.RESTART:
            return True
        log.warning("Stopped")
        metrics.remove()
        unmount_kept_roots(self._places)
        drop_unused_layers(self._places.layers, ())
        nobody_left = take_down(host)
        if nobody_left:
            Router(host.config, host.places).remove()
        if nobody_left and _has_bridge(configured):
            remove_bridge(host.config)
        leave_group(host, and_remove=nobody_left)
        self._lock.release()
        with contextlib.suppress(OSError):
            self._places.metrics.rmdir()
        return False

    def prepare_execution(self) -> None:
        """Keep the sockets and the lock open across exec. Pending signals are left to the new loop."""
        notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
        # The reload gets as much time as a start. Otherwise systemd's watchdog would keep counting.
        notify("EXTEND_TIMEOUT_USEC=900000000")
        self._sockets.let_inherit()
        self._notices.let_inherit()
        self._lock.let_inherit()

    def _check_restart(self) -> None:
        """Raise Fatal unless a re-executed master could start and find the running containers."""
        _, places = read_master_config(self._places.config_file)
        if places.records != self._places.records:
            cause = f"`runtime-dir` was {self._places.runtime}, which holds the records of running containers"
            raise Fatal(f"{cause}; stop lithos and start it, or change it back")
        # Another release may have its manor-init elsewhere.
        if _installation() == self._installation:
            find_programs()

    async def _reconfigure(self, master: Master) -> bool:
        """Apply changed processes files, which is all that a deployment needs. False if a reload has more to do."""
        if (found := await in_thread(self._read_changed_processes)) is None:
            return False
        configured, records = found
        aims = wanted(configured, records)
        self._make_ready(configured, aims)
        await in_thread(
            partial(
                drop_unused_layers,
                self._places.layers,
                [*master.images_needed(), *(record.image for record in records)],
            )
        )
        _log_problems(configured, self._places)
        if not master.take(aims):
            return False
        self._configured = configured
        # A cgroup also counts as in use if its instance is about to start.
        in_use = {InstanceName.parse(name).cgroup for name in (*aims.instances, *aims.broken)}
        self._clear_groups(self._groups() - in_use, aims)
        notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
        notify("READY=1")
        return True

    def _read_changed_processes(self) -> tuple[Configured, list[Record]] | None:
        if (
            _installation() != self._installation
            or read_master_config(self._places.config_file)[0] != self._host.config
        ):
            return None
        configured, records = read_configured(self._places), RecordStore(self._places.records).read_all()[0]
        if _count_entries(configured) > self._metrics.entries_max or any(map(_is_abandoned, records)):
            return None
        return (configured, records) if configured.differs_only_in_processes(self._configured) else None

    def _make_ready(self, configured: Configured, desired: DesiredState) -> None:
        """Import lazy modules now, so that a package upgrade cannot mix two versions."""
        import manor.host.container.plan

        entries = [entry for sandbox in configured.sandboxes.values() for entry in sandbox.entries.values()]
        if any(entry.container is not None and has_secrets(entry.container.value) for entry in entries):
            import pyrage

            assert pyrage
        instances = desired.instances.values()
        if self._compiler.ident is None and any(instance.limits.seccomp_profile == "default" for instance in instances):
            self._compiler.start()
        if any(probe and probe.probe.http for instance in instances for probe in (instance.readiness, instance.health)):
            import manor.lithos.instance.http_check
        assert manor.host.container.plan

    def _earlier(self) -> dict[str, InstanceStatus]:
        """Return the statuses that the previous master published during this boot."""
        try:
            status = read_status(self._places.status_file)
        except (OSError, ValueError) as error:
            log.warning("%s", error)
            return {}
        if status is None or status.boot_id != process.boot_id():
            return {}
        return {instance.name: instance for instance in status.instances}

    # --- adoption -----------------------------------------------------------------------------------------------------

    def _take_over(self) -> tuple[list[Record], list[Path]]:
        """Return the records to adopt or remove, and directories that have no record.

        Directories are listed before records are read, because a concurrent lithos_cmd writes its record first. Removal
        is left to the event loop, since it may be slow or fail.
        """
        places = self._places
        directories = [
            path for above in (places.state, places.records, places.notify) for path in above.glob("*") if path.is_dir()
        ]
        records, errors = RecordStore(places.records).read_all()
        for error in errors:
            log.error("%s", error)
        known = {record.id for record in records}
        leftovers = [directory for directory in directories if directory.name not in known]
        return list(self._ours(records)), leftovers

    def _ours(self, records: Iterable[Record]) -> Iterator[Record]:
        """Yield all records except those of a running lithos_cmd."""
        boot_id = process.boot_id()
        for record in records:
            if record.boot_id != boot_id:
                yield msgspec.structs.replace(record, state="ended")
            elif record.owner == "master":
                yield record if record.init_pid is not None else _completed(record, self._host)
            elif _is_abandoned(record):
                kill_leftovers(record, self._host)
                yield msgspec.structs.replace(record, state="ended")

    def _groups(self) -> set[str]:
        """List the existing cgroups of instances."""
        above = (hierarchy / self._host.config.cgroup_name for hierarchy in self._host.layout.hierarchies)
        return {path.name for directory in above for path in directory.glob("*:*.scope")}

    def _clear_groups(self, groups: set[str], aims: DesiredState) -> None:
        """Kill the processes in cgroups without a record, and remove the cgroups of unconfigured instances."""
        records = RecordStore(self._places.records).read_all()[0]
        groups -= {InstanceName.parse(record.name).cgroup for record in records}
        configured = {InstanceName.parse(name).cgroup for name in (*aims.instances, *aims.broken)}
        for name in sorted(groups):
            path = self._host.cgroup_path(name)
            with contextlib.suppress(OSError):
                if cgroups.processes(path, recursive=True, at=self._host.layout):
                    log.warning("Killing processes in cgroup %s, which belongs to no container", path)
                    cgroups.kill_all(path, at=self._host.layout)
                if name not in configured and not aims.keeps(name.partition(":")[0]):
                    cgroups.remove(path, at=self._host.layout)


def _installation() -> tuple[int, int] | None:
    """Return a stamp that changes when the package is upgraded.

    It is None after an upgrade for another Python, which has other paths.
    """
    try:
        status = os.stat(__file__)
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_ctime_ns


def _count_entries(configured: Configured) -> int:
    return sum(len(sandbox.entries) for sandbox in configured.sandboxes.values())


def _is_abandoned(record: Record) -> bool:
    """Return whether the record was left by a killed lithos_cmd."""
    processes = (record.init_pid, record.init_start_time), (record.owner_pid, record.owner_start_time)
    return record.owner != "master" and not any(is_alive(*pid_and_start) for pid_and_start in processes)


def _compile_default_filter(directory: Path) -> None:
    """Compile the default seccomp filter during startup, so that the first containers need not wait for it."""
    # After a failure, a container's start tries again and reports the error.
    with contextlib.suppress(OSError, seccomp.BadProfile):
        seccomp.filter_file(seccomp_allowlist.DEFAULT_PROFILE, directory)


def _has_bridge(configured: Configured) -> bool:
    documents = (sandbox.document for sandbox in configured.sandboxes.values())
    return any(document is not None and document.value.network == "bridged" for document in documents)


def _log_problems(configured: Configured, places: Places) -> None:
    """Log every config problem, and append the processes files to their config logs."""
    if configured.error is not None:
        log.error("%s; nothing is started or stopped", configured.error)
    for sandbox in configured.sandboxes.values():
        for problem in sandbox.all_errors:
            log.error("%s", problem)
        for problem in sandbox.all_warnings:
            log.warning("%s", problem)
        if sandbox.processes is not None:
            try:
                append_config(places.config_log(sandbox.name), sandbox.processes.value)
            except OSError as error:
                log.error("cannot write %s: %s", places.config_log(sandbox.name), error.strerror)


def _completed(record: Record, host: Host) -> Record:
    """Complete the record of a container whose master died during its start, if its program is running."""
    files = host.places.files_of(record.id)
    try:
        pid = parse_pids((files / "pid").read_bytes())[0]
        if read_life(files / "life") is None or pid is None:
            return record
        if pid not in cgroups.processes(record.cgroup, recursive=True, at=host.layout):
            return record
        return msgspec.structs.replace(with_pids(record, pid), state="running")
    except (FileNotFoundError, ProcessLookupError):
        return record
