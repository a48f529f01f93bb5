"""`NAME.scrape.yaml`: scrape Prometheus exporters periodically."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import zlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Annotated, Final
from urllib.parse import urljoin, urlsplit

import msgspec

from manor.cantal import exposition
from manor.cantal.fanout.messages import TargetStatus
from manor.cantal.integrations.integration import BasicAuth, Credentials, ExtraLabels, Inbox, Tls, url_problem
from manor.cantal.promql.arrays import Labels
from manor.cantal.promql.syntax import BadQuery, compile_regex
from manor.cantal.store.series import Metadata, labels_of
from manor.config.files import decode_text
from manor.config.units import Check, Duration, Length, Range

if TYPE_CHECKING:
    import aiohttp

BYTES_MAX: Final = 16 << 20
REDIRECTS_MAX: Final = 3
RENAMED: Final = frozenset({"instance", "job", "target"})

log = logging.getLogger(__name__)


def _targets_problem(targets: tuple[str, ...]) -> str | None:
    return next((problem for problem in map(url_problem, targets) if problem), None)


def _patterns_problem(patterns: tuple[str, ...]) -> str | None:
    for pattern in patterns:
        try:
            compile_regex(pattern)
        except BadQuery:
            return f"`{pattern}` is not a valid RE2 regular expression, such as `http_.*`"
    return None


class ScrapeConfig(msgspec.Struct, frozen=True, kw_only=True):
    targets: Annotated[tuple[str, ...], Length(1, 1000), Check(_targets_problem)]
    job: str | None = None
    interval: Annotated[Duration, Range(0.2, 300)] = 10.0
    timeout: Annotated[Duration, Range(0.1, 300)] = 5.0
    labels: ExtraLabels = msgspec.field(default_factory=dict)
    keep: Annotated[tuple[str, ...], Check(_patterns_problem)] = ()
    max_series: Annotated[int, Range(1, 1_000_000)] = 5000
    basic_auth: BasicAuth | None = None
    bearer_token_file: str | None = None
    tls: Tls | None = None

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        if self.timeout >= self.interval:
            yield ("timeout",), f"not shorter than the interval; use less than {self.interval:g} s"


class FetchFailed(Exception):
    """The scrape failed."""


class Target:
    """One scrape target and its last result."""

    def __init__(self, name: str, config: ScrapeConfig, url: str, interval_ms: int) -> None:
        self.url = url
        self.file = name
        self.last_error: str | None = None
        # This holds the Unix time and the duration of the scrape.
        self.last_scrape: tuple[float, float] | None = None
        self.metadata: Mapping[str, Metadata] = {}
        ticks = max(1, math.ceil(config.interval * 1000 / interval_ms))
        self.series, self.health = Inbox(ticks), Inbox(ticks)
        self._config = config
        self._interval_s = ticks * interval_ms / 1000
        self._keep = [compile_regex(pattern) for pattern in config.keep]
        self._labels = {**config.labels, "job": config.job or name, "target": urlsplit(url).netloc}
        # Targets are spread over the ticks. Those of one tick start together after its scan, to share a store row.
        self._phase_s = (zlib.crc32(url.encode()) % ticks + 0.25) * interval_ms / 1000

    def status(self) -> TargetStatus:
        return TargetStatus(
            self._labels,
            # The query string is left out, because it may hold a secret.
            self.url.partition("?")[0],
            self._interval_s,
            self._config.timeout,
            self.last_scrape,
            self.last_error or "",
            dict(self.metadata),
        )

    async def run(self, session: aiohttp.ClientSession) -> None:
        """Until cancelled."""
        try:
            while True:
                now = time.time()
                await asyncio.sleep(self._interval_s - (now - self._phase_s) % self._interval_s)
                await self.fetch(session)
        finally:
            self.series.end()
            self.health.end()

    async def fetch(self, session: aiohttp.ClientSession) -> None:
        """Scrape once and submit the samples and `up` for the next tick."""
        import aiohttp

        began, count, read_at = time.monotonic(), 0, int(time.time() * 1000)
        try:
            async with asyncio.timeout(self._config.timeout):
                text, openmetrics = await self._text(session)
                meanings, found = await asyncio.to_thread(self._read, text, openmetrics)
            count = len(found)
            self.series.put([labels for labels, _ in found], [value for _, value in found], meanings, read_at)
            self.metadata = meanings
            self.last_error = None
        except (FetchFailed, aiohttp.ClientError, OSError, ValueError) as error:
            # A bad secret or URL raises ValueError.
            self.series.put([], [], {})
            reason = f"no answer within {self._config.timeout:g} s" if isinstance(error, TimeoutError) else str(error)
            if self.last_error is None:
                log.warning("scrape.failed target=%s reason=%s", self.url, reason)
            self.last_error = reason or type(error).__name__
        health = {
            "up": float(self.last_error is None),
            "scrape_duration_seconds": time.monotonic() - began,
            "scrape_samples_scraped": float(count),
        }
        self.health.put([labels_of(name, self._labels) for name in health], health.values(), {}, read_at)
        self.last_scrape = read_at / 1000, health["scrape_duration_seconds"]

    async def _text(self, session: aiohttp.ClientSession) -> tuple[str, bool]:
        config, url = self._config, self.url
        access = Credentials(basic_auth=config.basic_auth, bearer_token_file=config.bearer_token_file, tls=config.tls)
        headers = {"Accept": f"{exposition.OPENMETRICS};q=0.8,{exposition.TEXT};q=0.5"} | access.headers()
        for _ in range(REDIRECTS_MAX):
            async with session.get(url, headers=headers, allow_redirects=False, ssl=access.ssl(url)) as answer:
                if 300 <= answer.status < 400:
                    url = urljoin(url, answer.headers.get("Location", ""))
                    if urlsplit(url).netloc != urlsplit(self.url).netloc:
                        raise FetchFailed("redirect to another host")
                    continue
                if answer.status != 200:
                    raise FetchFailed(f"status {answer.status}")
                pieces, size = [], 0
                async for piece in answer.content.iter_any():
                    size += len(piece)
                    if size > BYTES_MAX:
                        raise FetchFailed(f"more than {BYTES_MAX} bytes")
                    pieces.append(piece)
                is_open = "openmetrics" in answer.headers.get("Content-Type", "")
                return decode_text(b"".join(pieces)), is_open
        raise FetchFailed("too many redirects")

    def _read(self, text: str, openmetrics: bool) -> tuple[Mapping[str, Metadata], list[tuple[Labels, float]]]:
        try:
            meanings, samples = exposition.read(text, openmetrics=openmetrics)
        except exposition.BadExposition as error:
            raise FetchFailed(f"not Prometheus's text format: {error}") from error
        if self._keep:
            samples = [one for one in samples if any(pattern.fullmatch(one.name) for pattern in self._keep)]
        if len(samples) > self._config.max_series:
            raise FetchFailed(f"{len(samples)} series; max-series allows {self._config.max_series}")
        return meanings, [(self._named(one), one.value) for one in samples]

    def _named(self, sample: exposition.Sample) -> Labels:
        own = exposition.exported(sample.labels, self._labels.keys() | RENAMED)
        return labels_of(sample.name, {**own, **self._labels})
