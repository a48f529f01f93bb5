"""Watch the stores of a cluster's databases, and stop a changed one that starts empty beside its data.

If a service has used a store with data under another config, its container must pass a trial run to become ready.
One that fails is killed, because Redis would save at a gentler stop, and it is not started again. The leader sees
`starts_empty` and rolls back. See `lithos/stores/`.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import os
import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from manor.host.databases.detection.running import running_servers
from manor.host.databases.engines import memory_of
from manor.host.kernel import process
from manor.host.lithos_files.applied_schedule import APPLIED_SCHEDULE_FILE
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.service_map_file import standby_path
from manor.host.lithos_files.state import InstanceStatus, Record
from manor.lithos import events as e
from manor.lithos.errors import StartRefused
from manor.lithos.instance.host import Host
from manor.lithos.instance.volume_sharers import shared_directories
from manor.lithos.log import log
from manor.lithos.master.service_map import CachedServiceMap
from manor.lithos.master.threads import in_thread
from manor.lithos.network.listeners import is_listening
from manor.lithos.stores import trial as trials
from manor.lithos.stores.judge import Judge
from manor.lithos.stores.ledger import Ledger, Trial, Usage, read_ledger, write_ledger
from manor.lithos.stores.planning import config_digest, plan_trial
from manor.lithos.stores.usage import observe_stores, record_usage
from manor.lithos.validation.results import DesiredState, Instance
from manor.model.network.service_map import ServiceMap
from manor.model.schedule import ENTRY_SUFFIX
from manor.model.volumes.stores import Store, Succession

SERVER_WITHIN_S: Final = 60.0  # then the service may be ready without one
_TRIAL_INTERVALS_S: Final = (0.02, 0.25)  # the first and the longest, while a container is held
_USAGE_INTERVALS_S: Final = (0.2, 60.0)
_MEMORY_INTERVAL_S: Final = 3.0  # `CONFIG SET` changes the store of a running server, just before a deployment
_BACKOFF: Final = 1.2
_ENTRY: Final = re.compile(f"(?P<service>.+){ENTRY_SUFFIX}")


class _Refusal(NamedTuple):
    config: str
    reason: str


class StoreGuard:
    """`admit` and `settle` block, and run in the thread of a start or a removal. The rest runs in the event loop."""

    def __init__(self, host: Host, record_of: Callable[[str], Record | None], feed: Callable[[e.Event], None]) -> None:
        self._host = host
        self._record_of = record_of
        self._feed = feed
        self._services = CachedServiceMap(Path(host.config.services_file))
        self._services_lock = threading.Lock()
        self._ledger_locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)  # by sandbox
        self._judges: dict[str, Judge] = {}  # by container, from its start until it is watched
        self._record_changes: dict[str, asyncio.Event] = {}  # by container
        self._refusals: dict[str, _Refusal] = {}  # by instance
        self._stores: dict[str, tuple[Store, ...]] = {}  # by instance, of its running container

    # --- before a start -----------------------------------------------------------------------------------------------

    def admit(self, instance: Instance, record: Record) -> Record:
        """Open the trial of a container that is about to launch, if it needs one. Raises StartRefused, OSError."""
        service = self._service_of(record)
        if service is None:
            return record
        may_start_empty = self._may_start_empty(record)
        refusal = self._refusals.get(record.name)
        if refusal is not None and refusal.config == record.config and not may_start_empty:
            raise StartRefused(refusal.reason)
        self._refusals.pop(record.name, None)
        with self._ledger(record) as ledger:
            self._abandon_trials(ledger)
            if may_start_empty:
                ledger.services[service] = Usage(config=config_digest(record))
                return record
            trial = plan_trial(ledger, self._service_map(), service, instance, record)
            if trial is None:
                return record
            ledger.trials[record.id] = trial
            unused = ledger.unused
        # Only now, so that no crash leaves a link that the ledger does not know.
        trials.keep_snapshots(trial)
        reads = None
        try:
            reads = trials.watch_snapshots(trial)
        except OSError as error:
            log.warning("cannot watch which snapshot %s reads: %s", record.name, error.strerror)
        self._judges[record.id] = Judge(trial, reads, unused)
        return replace(record, awaits_store=trial.holds)

    # --- while it runs ------------------------------------------------------------------------------------------------

    async def watch(self, record: Record, stores_changed: Callable[[], None], *, is_adopted: bool) -> None:
        """Give a container its trial run if it needs one, and then record its stores until it exits."""
        self._stores.pop(record.name, None)
        judge = await self._resume_trial(record) if is_adopted else self._judges.pop(record.id, None)
        if judge is not None:
            try:
                if not await self._try(record, judge):
                    return
            finally:
                in_thread(judge.close)
        is_running = (current := self._record_of(record.id)) is not None and current.state != "stopping"
        if is_running and self._service_of(record) is not None:
            await self._record_usage(record, stores_changed)

    async def _resume_trial(self, record: Record) -> Judge | None:
        """Return the trial that an earlier master has opened for an adopted container."""
        ledger = await in_thread(partial(read_ledger, self._ledger_file(record)))
        trial = ledger.trials.get(record.id)
        if trial is None:
            if record.awaits_store:
                self._feed(e.StoreAccepted(record.id))
            return None
        if trials.has_snapshots(trial):
            self._feed(e.StoreRefused(record.id, "lithos restarted before it saw which file Redis loads"))
            return None
        return Judge(trial, None, ledger.unused)

    async def _try(self, launched: Record, judge: Judge) -> bool:
        """Return whether the container has passed, and has neither failed nor exited."""
        intervals = _intervals(*_TRIAL_INTERVALS_S)
        is_serverless = False
        while (record := self._record_of(launched.id)) is not None:
            is_overdue = process.boottime() - record.started_at > SERVER_WITHIN_S
            failure = None
            try:
                failure = await in_thread(partial(self._observe, record, judge, is_overdue=is_overdue))
            except OSError as error:
                log.debug("cannot observe the store of %s: %s", record.name, error)
            if judge.has_passed or (failure is not None and self._may_start_empty(record)):
                await in_thread(partial(self._accept, record, has_server=True))
                self._feed(e.StoreAccepted(record.id))
                return True
            if failure is not None:
                await self._refuse(record, judge.trial, failure)
                return False
            if is_overdue and record.awaits_store and not judge.is_loading:
                self._feed(e.StoreAccepted(record.id))
            if record.ready_at is not None and not is_serverless:
                is_serverless = True
                intervals = _intervals(*_USAGE_INTERVALS_S)
                await in_thread(partial(self._accept, record, has_server=False))
            await asyncio.sleep(next(intervals))
        return False

    def _observe(self, record: Record, judge: Judge, *, is_overdue: bool) -> str | None:
        servers = running_servers(record, self._host.layout)
        is_final = bool(servers) and ((is_overdue and record.awaits_store) or is_listening(record))
        return judge.observe(servers, is_final=is_final, is_overdue=is_overdue)

    def _accept(self, record: Record, *, has_server: bool) -> None:
        service = str(self._service_of(record))
        with self._ledger(record) as ledger:
            trials.accept_trial(ledger, record.id)
            usage = ledger.services.get(service, Usage())
            if has_server:
                ledger.services[service] = Usage(config=config_digest(record), stores=usage.stores)
            else:
                ledger.services[service] = replace(usage, serverless=config_digest(record))

    async def _refuse(self, record: Record, trial: Trial, failure: str) -> None:
        def reopen() -> None:
            with self._ledger(record) as ledger:
                ledger.trials[record.id] = trial

        service = str(self._service_of(record))
        remedy = "keep the old settings or move the data"
        with contextlib.suppress(OSError):
            usage = (await in_thread(partial(read_ledger, self._ledger_file(record)))).services.get(service, Usage())
            if usage.has_switched and usage.config == config_digest(record):
                remedy = "deploy the settings that were changed while it ran, as with `CONFIG SET`"
        reason = f"{failure}; {remedy}; `--allow-empty {service}` starts without it"
        self._refusals[record.name] = _Refusal(record.config, reason)
        if record.ready_at is not None:  # its trial was closed when it became ready without a server
            await in_thread(reopen)
        self._feed(e.StoreRefused(record.id, reason))

    async def _record_usage(self, launched: Record, stores_changed: Callable[[], None]) -> None:
        mounts = shared_directories(self._host.places.files_of(launched.id))
        intervals = _intervals(*_USAGE_INTERVALS_S)
        while mounts and (record := self._record_of(launched.id)) is not None:
            has_changed = self._record_changes[record.id] = asyncio.Event()
            with contextlib.suppress(OSError):
                stores = await in_thread(partial(self._note_stores, record, mounts))
                if stores and stores != self._stores.get(record.name):
                    self._stores[record.name] = stores
                    stores_changed()
            interval_s = next(intervals)
            if any(memory_of(store.engine) for store in self._stores.get(record.name, ())):
                interval_s = min(interval_s, _MEMORY_INTERVAL_S)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(has_changed.wait(), interval_s)
            del self._record_changes[record.id]

    def record_changed(self, record: Record) -> None:
        """Observe a container again now. It may have become ready, or be about to stop."""
        if record.id in self._record_changes:
            self._record_changes[record.id].set()

    def _note_stores(self, record: Record, mounts: dict[str, str]) -> tuple[Store, ...]:
        stores = observe_stores(running_servers(record, self._host.layout), mounts)
        if not stores:
            return ()
        with self._ledger(record) as ledger:
            # A successor may have started while this thread waited.
            if self._record_of(record.id) is None or record.id in ledger.trials:
                return ()
            earlier = self._stores.get(record.name, ())
            return record_usage(ledger, str(self._service_of(record)), config_digest(record), stores, earlier)

    def annotate(self, status: InstanceStatus) -> InstanceStatus:
        """Add an instance's stores or its refusal to its status."""
        refusal = self._refusals.get(status.name)
        if refusal is not None:
            return replace(status, starts_empty=True, error=refusal.reason)
        stores = self._stores.get(status.name)
        return status if stores is None or status.pid is None else replace(status, stores=stores)

    def take(self, wanted: DesiredState) -> None:
        """Forget the refusals of instances that were removed or changed. Their next deployment is tried again."""
        for name, refusal in list(self._refusals.items()):
            if name not in wanted.instances or wanted.instances[name].config != refusal.config:
                del self._refusals[name]
        self._stores = {name: stores for name, stores in self._stores.items() if name in wanted.instances}

    # --- after its exit -----------------------------------------------------------------------------------------------

    def settle(self, record: Record) -> None:
        """Undo what a container has done to the old files, if it has exited in its trial run. Raises OSError."""
        judge = self._judges.pop(record.id, None)
        if judge is not None:
            judge.close()
        if self._service_of(record) is not None:
            with self._ledger(record) as ledger:
                if record.id in ledger.trials:
                    trials.abandon_trial(ledger, record.id)

    def _abandon_trials(self, ledger: Ledger) -> None:
        for container_id in list(ledger.trials):
            if self._record_of(container_id) is None:
                trials.abandon_trial(ledger, container_id)

    # --- what all of them read ----------------------------------------------------------------------------------------

    def _service_of(self, record: Record) -> str | None:
        """Return the service of an instance that a cluster's scheduler has placed. Nobody else could roll it back."""
        entry = _ENTRY.fullmatch(InstanceName.parse(record.name).process)
        if entry is None or record.owner != "master":
            return None
        applied = Path(self._host.config.services_file).with_name(APPLIED_SCHEDULE_FILE)
        return entry["service"] if os.path.exists(standby_path(applied)) or os.path.exists(applied) else None

    def _may_start_empty(self, record: Record) -> bool:
        key = f"{InstanceName.parse(record.name).sandbox}/{self._service_of(record)}"
        return self._service_map().successions.get(key, Succession()).may_start_empty

    def _service_map(self) -> ServiceMap:
        with self._services_lock:
            return self._services.read()

    def _ledger_file(self, record: Record) -> Path:
        return self._host.places.used_stores / f"{InstanceName.parse(record.name).sandbox}.json"

    @contextlib.contextmanager
    def _ledger(self, record: Record) -> Iterator[Ledger]:
        """Yield the sandbox's ledger, and store its changes. A full disk must not stop a database."""
        path = self._ledger_file(record)
        with self._ledger_locks[path.name]:
            stored = read_ledger(path)
            ledger = copy.deepcopy(stored)
            yield ledger
            try:
                if ledger != stored:
                    write_ledger(path, ledger)
            except OSError as error:
                log.error("cannot write %s: %s", path, error.strerror)


def _intervals(first_s: float, longest_s: float) -> Iterator[float]:
    while True:
        yield first_s
        first_s = min(first_s * _BACKOFF, longest_s)
