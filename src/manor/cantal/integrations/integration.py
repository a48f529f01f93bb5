"""Shared by all integrations: authentication and TLS options, and the hand-over of samples to the scan thread."""

from __future__ import annotations

import re
import ssl
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final
from urllib.parse import urljoin, urlsplit

import msgspec
import numpy as np

from manor.cantal.promql.arrays import Floats, Labels
from manor.cantal.sources.readers import NO_COLUMNS, SeriesWriter, Tick
from manor.cantal.store.series import Columns, Metadata
from manor.config.units import Check

if TYPE_CHECKING:
    import aiohttp

OUR_LABELS: Final = frozenset({"instance", "target", "container", "sandbox", "process", "instance_name"})
REDIRECTS_MAX: Final = 10
SECRET_BYTES_MAX: Final = 65_536

_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")


def _labels_problem(labels: Mapping[str, str]) -> str | None:
    for name in labels:
        if not _LABEL.fullmatch(name) or name.startswith("__"):
            return f"`{name}` is not a valid label name; use letters, digits and `_`"
        if name in OUR_LABELS:
            return f"`{name}` is set by the agent; choose another name"
    return None


def url_problem(url: str) -> str | None:
    if not re.fullmatch(r"https?://[^/@\s]+(/\S*)?", url):
        return f"`{url}` is not a valid URL; expected `http[s]://HOST[:PORT]/PATH`, without credentials"
    return None


ExtraLabels = Annotated[dict[str, str], Check(_labels_problem)]


class BasicAuth(msgspec.Struct, frozen=True, kw_only=True):
    username: str
    password_file: str


class Tls(msgspec.Struct, frozen=True, kw_only=True):
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    insecure: bool = False

    def context(self) -> ssl.SSLContext:
        """Raises OSError: a file cannot be used."""
        context = ssl.create_default_context(cafile=self.ca_file)
        if self.cert_file is not None:
            context.load_cert_chain(self.cert_file, self.key_file)
        if self.insecure:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """Credentials for one request. The methods read the secret files each time and raise OSError."""

    basic_auth: BasicAuth | None = None
    bearer_token_file: str | None = None
    tls: Tls | None = None

    def headers(self) -> dict[str, str]:
        if self.basic_auth is not None:
            import aiohttp

            password = _secret(self.basic_auth.password_file)
            return {"Authorization": aiohttp.encode_basic_auth(self.basic_auth.username, password)}
        if self.bearer_token_file is not None:
            return {"Authorization": f"Bearer {_secret(self.bearer_token_file)}"}
        return {}

    def ssl(self, url: str = "https:") -> ssl.SSLContext | bool:
        """Return aiohttp's `ssl` argument for a URL. The system's CA certificates are loaded on first use."""
        if self.tls is not None:
            return self.tls.context()
        return url.startswith("http:") or _default_context()


_default_context = cache(ssl.create_default_context)


def _secret(path: str) -> str:
    with Path(path).open(encoding="utf-8") as file:
        return file.read(SECRET_BYTES_MAX).strip()


async def post(
    session: aiohttp.ClientSession, url: str, body: bytes, headers: Mapping[str, str], credentials: Credentials
) -> aiohttp.ClientResponse:
    """POST a body, following only 307 and 308: other redirects would turn it into a GET that delivers nothing."""
    import aiohttp

    headers = {**headers, **credentials.headers()}
    for _ in range(REDIRECTS_MAX):
        response = await session.post(url, data=body, headers=headers, ssl=credentials.ssl(url), allow_redirects=False)
        if response.status not in (307, 308):
            return response
        response.release()
        previous, url = url, urljoin(url, response.headers.get("Location", ""))
        if urlsplit(url)[:2] != urlsplit(previous)[:2]:
            headers = {
                name: value for name, value in headers.items() if name.lower() not in ("authorization", "cookie")
            }
    raise aiohttp.ClientError("too many redirects")


class Inbox:
    """Passes one source's samples from the event loop to the next tick."""

    def __init__(self, period: int = 1, refresh: Callable[[], None] = lambda: None) -> None:
        """`refresh` is called in the scan thread at each tick, for a source that can `put` on demand."""
        self._refresh = refresh
        self._period = period  # ticks between two readings
        self._lock = threading.Lock()
        self._outlet = SeriesWriter()
        self._columns = NO_COLUMNS
        self._waiting: tuple[Columns, Floats, Mapping[str, Metadata], int | None] | None = None
        self._has_ended = False

    def put(
        self,
        labels: Sequence[Labels],
        values: Iterable[float],
        meanings: Mapping[str, Metadata],
        read_at: int | None = None,
    ) -> None:
        """Submit the source's current series. Series no longer included are marked stale."""
        if tuple(labels) != self._columns.labels:
            self._columns = Columns(labels, self._period)
        with self._lock:
            self._waiting = self._columns, np.array(list(values), np.float64), meanings, read_at

    def end(self) -> None:
        """Close the inbox and mark its series stale."""
        self._has_ended = True

    def scan(self, tick: Tick) -> bool:
        """Add pending samples to the tick, in the scan thread. Returns False once closed."""
        self._refresh()
        with self._lock:
            waiting, self._waiting = self._waiting, None
        if self._has_ended:
            self._outlet.end(tick)
            return False
        if waiting is not None:
            self._outlet.put(tick, waiting[0], waiting[1], read_at=waiting[3])
            tick.table.meanings |= {name: one for name, one in waiting[2].items() if name not in tick.table.meanings}
        return True
