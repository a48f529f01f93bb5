"""`NAME.remote-write.yaml`: send this node's series with the Prometheus remote write protocol 1.0.

There is no queue, only a cursor into the store. A receiver outage shorter than the retention therefore loses nothing
and uses no memory.
"""

from __future__ import annotations

import asyncio
import logging
import struct
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import numpy as np

from manor import VERSION
from manor.cantal.integrations.integration import BasicAuth, Credentials, ExtraLabels, Tls, post, url_problem
from manor.cantal.promql.arrays import Labels
from manor.cantal.promql.syntax import BadQuery, Selector, parse
from manor.cantal.store.store import Store
from manor.config.units import Check, Duration, Range

if TYPE_CHECKING:
    import aiohttp

SAMPLES_PER_REQUEST: Final = 5000
ANSWER_WITHIN_S: Final = 30.0
AGAIN_S: Final = (1.0, 60.0)  # initial and maximum retry delay
TOLD_S_MAX: Final = 600.0  # cap on Retry-After
SHOWN_BYTES: Final = 200  # of an error response

log = logging.getLogger(__name__)

Sample = tuple[Labels, int, float]


def _select_problem(selectors: tuple[str, ...]) -> str | None:
    for text in selectors:
        try:
            found = parse(text)
        except BadQuery as error:
            return f"`{text}`: {error}"
        if not isinstance(found, Selector) or found.range_ms is not None:
            return f'`{text}` is not a series selector, such as `{{job="node"}}`'
    return None


class RemoteWriteConfig(msgspec.Struct, frozen=True, kw_only=True):
    url: Annotated[str, Check(url_problem)]
    interval: Annotated[Duration, Range(0.2, 3600)] = 10.0
    select: Annotated[tuple[str, ...], Check(_select_problem)] = ('{__name__!="",job!="process"}',)
    external_labels: ExtraLabels = msgspec.field(default_factory=dict)
    headers: dict[str, str] = msgspec.field(default_factory=dict)
    basic_auth: BasicAuth | None = None
    bearer_token_file: str | None = None
    tls: Tls | None = None


class RemoteWrite:
    """One receiver."""

    def __init__(self, name: str, config: RemoteWriteConfig, store: Store) -> None:
        self.file = name
        self.url = config.url
        self.last_error: str | None = None
        self.counts: Counter[str] = Counter()  # samples by result
        self.sent_until = store.newest_tick or int(time.time() * 1000)
        self._config = config
        self._store = store
        self._moved_ms = store.moved_ms
        self._selectors = [found.matchers for found in map(parse, config.select) if isinstance(found, Selector)]

    @property
    def behind_s(self) -> float:
        return max(0.0, (self._store.newest_tick - self.sent_until) / 1000)

    async def run(self, session: aiohttp.ClientSession) -> None:
        """Until cancelled."""
        interval_ms = int(self._config.interval * 1000)
        self.sent_until -= self.sent_until % interval_ms + 1  # windows start at ticks, so a late scan stays in its own
        while True:
            self.sent_until += self._store.moved_ms - self._moved_ms  # follow clock steps
            self._moved_ms = self._store.moved_ms
            upto = self.sent_until + interval_ms
            if self._store.newest_tick < upto:
                await asyncio.sleep(min(1.0, self._config.interval / 4))
                continue
            self.sent_until = max(self.sent_until, self._store.newest_tick - self._store.keep_history_ms)
            samples = await asyncio.to_thread(self._newest, self.sent_until, self.sent_until + interval_ms)
            for first in range(0, len(samples), SAMPLES_PER_REQUEST):
                await self._send(session, samples[first : first + SAMPLES_PER_REQUEST])
            self.sent_until += interval_ms

    def _newest(self, after: int, upto: int) -> list[Sample]:
        """The newest sample of each series in a time range, including stale markers."""
        view, found = self._store.view(), dict[Labels, tuple[int, float]]()
        for matchers in self._selectors:
            selected = view.select(matchers, upto - after, upto, upto)
            for rows, samples in selected.blocks():
                if not len(samples.times):
                    continue
                present = np.ones(samples.values.shape, bool) if samples.present is None else samples.present
                places = len(samples.times) - 1 - np.argmax(present[:, ::-1], axis=1)
                for row in np.flatnonzero(present.any(axis=1)).tolist():
                    place = places[row]
                    found[selected.labels[rows][row]] = int(samples.times[place]), float(samples.values[row, place])
        return [(labels, *sample) for labels, sample in found.items()]

    async def _send(self, session: aiohttp.ClientSession, samples: Sequence[Sample]) -> None:
        """Send a batch, retrying until it is accepted or permanently rejected."""
        import aiohttp

        config, wait_s = self._config, AGAIN_S[0]
        body = snappy(write_request(samples, config.external_labels))
        access = Credentials(basic_auth=config.basic_auth, bearer_token_file=config.bearer_token_file, tls=config.tls)
        fixed = {
            "Content-Type": "application/x-protobuf",
            "Content-Encoding": "snappy",
            "X-Prometheus-Remote-Write-Version": "0.1.0",
            "User-Agent": f"cantal/{VERSION}",
        }
        while True:
            pause_s = wait_s
            try:
                async with (
                    asyncio.timeout(ANSWER_WITHIN_S),
                    await post(session, self.url, body, config.headers | fixed, access) as answer,
                ):
                    if answer.status < 300:
                        self.counts["sent"] += len(samples)
                        self.last_error = None
                        return
                    text = (await answer.content.read(SHOWN_BYTES)).decode("utf-8", "replace")
                    error = f"status {answer.status}: {text}"
                    if answer.status < 400:  # often a login page: keep the samples until it is fixed
                        error = f"status {answer.status}: redirected; set `url` to the receiver's final address"
                    elif answer.status != 429 and answer.status < 500:
                        self.counts["dropped"] += len(samples)
                        log.warning("remote_write.refused url=%s %s", self.url, error)
                        self.last_error = error
                        return
                    pause_s = max(wait_s, retry_after_s(answer.headers.get("Retry-After", ""), time.time()))
            except (aiohttp.ClientError, OSError, ValueError) as failure:  # ValueError: a secret is not UTF-8
                error = str(failure) or type(failure).__name__
            if self.last_error is None:
                log.warning("remote_write.failed url=%s %s: trying again", self.url, error)
            self.last_error = error
            self.counts["retried"] += len(samples)
            await asyncio.sleep(pause_s)
            wait_s = min(2 * wait_s, AGAIN_S[1])


def retry_after_s(header: str, now: float) -> float:
    """Return the delay that a Retry-After header asks for, as seconds or as an HTTP date; 0 if it is invalid."""
    from email.utils import mktime_tz, parsedate_tz

    try:
        date = parsedate_tz(header)
        seconds = mktime_tz(date) - now if date else int(header)
    except (ValueError, OverflowError):
        return 0.0
    return max(0.0, min(seconds, TOLD_S_MAX))


# -- the format --------------------------------------------------------------------------------------------------------


def write_request(samples: Sequence[Sample], external: Mapping[str, str]) -> bytes:
    """A `WriteRequest`: series of labels (name 1, value 2) and samples (value 1, timestamp 2). Source: remote.proto."""
    parts = []
    for labels, time_ms, value in samples:
        pairs = sorted({**external, **dict(labels)}.items())
        fields = [_field(1, _field(1, name.encode()) + _field(2, text.encode())) for name, text in pairs]
        sample = b"\x09" + struct.pack("<d", value) + b"\x10" + _varint(time_ms)
        parts.append(_field(1, b"".join([*fields, _field(2, sample)])))
    return b"".join(parts)


def _field(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2]) + _varint(len(content)) + content


def _varint(number: int) -> bytes:
    found = bytearray()
    while number > 127:
        found.append(number & 127 | 128)
        number >>= 7
    return bytes([*found, number])


def snappy(data: bytes) -> bytes:
    """Compress into a Snappy block; the protocol does not use the framed format."""
    import cramjam  # only agents with remote write pay for its memory

    return bytes(cramjam.snappy.compress_raw(data))
