"""Start, stop and reload the configured integrations, and report their status."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Coroutine, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from manor.cantal.fanout.messages import TargetStatus
from manor.cantal.integrations.integration import Inbox
from manor.cantal.integrations.remote_write import RemoteWrite, RemoteWriteConfig
from manor.cantal.integrations.scrape import ScrapeConfig, Target
from manor.cantal.integrations.statsd import Statsd, StatsdConfig
from manor.cantal.promql.arrays import Labels
from manor.cantal.sources.readers import Tick
from manor.cantal.store.series import labels_of
from manor.cantal.store.store import Store

if TYPE_CHECKING:
    import aiohttp

KINDS: Final[Mapping[str, type[Any]]] = {
    ".scrape.yaml": ScrapeConfig,
    ".statsd.yaml": StatsdConfig,
    ".remote-write.yaml": RemoteWriteConfig,
}
JOB: Final = {"job": "cantal"}

log = logging.getLogger(__name__)


@dataclass
class RunningIntegration:
    """One configuration file and its running tasks."""

    config: Any
    parts: list[Target | Statsd | RemoteWrite]
    tasks: list[asyncio.Task[None]] = field(default_factory=list)


class Integrations:
    """Runs all configured integrations."""

    def __init__(self, store: Store, interval_ms: int) -> None:
        self._store = store
        self._interval_ms = interval_ms
        self._working: dict[str, RunningIntegration] = {}
        self._inboxes: list[Inbox] = []
        self._session: aiohttp.ClientSession | None = None

    def use(self, files: Mapping[str, Any]) -> None:
        """Apply configurations, keyed by file name. Unchanged ones keep running."""
        for name in [name for name, one in self._working.items() if files.get(name) != one.config]:
            for task in self._working.pop(name).tasks:
                task.cancel()
        for file, config in files.items():
            if file not in self._working:
                working = self._working[file] = RunningIntegration(config, self._parts(file, config))
                for part in working.parts:
                    working.tasks.append(asyncio.get_running_loop().create_task(self._guarded(file, self._work(part))))

    def _parts(self, file: str, config: Any) -> list[Target | Statsd | RemoteWrite]:
        name = file.partition(".")[0]
        if isinstance(config, ScrapeConfig):
            targets = [Target(name, config, url, self._interval_ms) for url in config.targets]
            self._inboxes += [inbox for target in targets for inbox in (target.series, target.health)]
            return [*targets]
        if isinstance(config, StatsdConfig):
            statsd = Statsd(name, config)
            self._inboxes.append(statsd.inbox)
            return [statsd]
        return [RemoteWrite(name, config, self._store)]

    def _work(self, part: Target | Statsd | RemoteWrite) -> Coroutine[Any, Any, None]:
        if isinstance(part, Statsd):
            return part.run(self._interval_ms / 1000)
        if self._session is None:
            import aiohttp

            self._session = aiohttp.ClientSession()
        return part.run(self._session)

    async def _guarded(self, file: str, work: Coroutine[Any, Any, None]) -> None:
        """Log a task's crash without affecting the others."""
        try:
            await work
        except Exception as error:
            log.exception("exchange.failed file=%s reason=%s", file, error)

    async def close(self) -> None:
        tasks = [task for one in self._working.values() for task in one.tasks]
        for task in tasks:
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*tasks, return_exceptions=True)
        if self._session is not None:
            await self._session.close()

    def scan(self, tick: Tick) -> None:
        """In the scan thread."""
        for inbox in list(self._inboxes):
            if not inbox.scan(tick):
                self._inboxes.remove(inbox)

    # -- status --------------------------------------------------------------------------------------------------------

    def _all(self) -> Iterator[Target | Statsd | RemoteWrite]:
        for working in list(self._working.values()):
            yield from working.parts

    def targets(self) -> list[TargetStatus]:
        return [one.status() for one in self._all() if isinstance(one, Target)]

    def scrapes(self) -> list[dict[str, Any]]:
        return [
            {"file": one.file, "target": one.url, "last_error": one.last_error}
            for one in self._all()
            if isinstance(one, Target)
        ]

    def remote_writes(self) -> list[dict[str, Any]]:
        return [
            {"file": one.file, "target": one.url, "last_error": one.last_error}
            for one in self._all()
            if isinstance(one, RemoteWrite)
        ]

    def samples(self) -> Iterator[tuple[Labels, float]]:
        """Yield the integrations' own metrics."""
        bad_lines = [one.bad_lines for one in self._all() if isinstance(one, Statsd)]
        if bad_lines:
            yield labels_of("cantal_statsd_bad_lines_total", JOB), float(sum(bad_lines))
        for one in self._all():
            if isinstance(one, RemoteWrite):
                for result, count in sorted(one.counts.items()):
                    named = {**JOB, "file": one.file, "result": result}
                    yield labels_of("cantal_remote_write_samples_total", named), float(count)
                yield labels_of("cantal_remote_write_behind_seconds", JOB, file=one.file), one.behind_s
