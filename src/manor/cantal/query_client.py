"""Python client for a cantal agent. This is cantal's supported API, and it is cheap to import.

    async with Client("http://127.0.0.1:22682") as cantal:
        for peer in (await cantal.peers()).peers:
            print(peer.name, peer.state, peer.addresses)
        busy = await cantal.query('sum by (instance) (rate(node_cpu_seconds_total{mode!="idle"}[10s]))')
        for labels, cores in busy:
            print(labels["instance"], cores)
        print(busy.warnings)  # such as: missing 1 of 5 nodes: beta (dead for 40 s)

`BlockingClient` has the same methods for programs without an event loop. Timestamps are Unix seconds, except in peer
records, where they are milliseconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar
from urllib.parse import urlencode

import msgspec

from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT

if TYPE_CHECKING:
    from aiohttp import ClientSession

T = TypeVar("T")

DEFAULT_URL: Final = f"http://127.0.0.1:{CANTAL_PORT}"
ANSWER_BYTES_MAX: Final = 256 << 20

Labels: TypeAlias = dict[str, str]
Points: TypeAlias = list[tuple[float, float]]  # moment, value


class CantalError(ManorError):
    """Base class of the client's errors."""


class AgentUnreachable(CantalError):
    """The connection to the agent failed."""

    exit_status = 3


class Timeout(AgentUnreachable):
    """The agent did not respond in time."""


class NotAuthorised(CantalError):
    """The token is missing or lacks the permission."""

    exit_status = 5


class QueryRefused(CantalError):
    """The agent rejected the request. `type` is Prometheus's `bad_data`, `execution` or `timeout`, or `refused`."""

    def __init__(self, type: str, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.type = type
        self.text = text
        self.status = status


class Peer(msgspec.Struct, frozen=True, kw_only=True):
    """One member of the cluster, as one agent knows it."""

    id: str
    hostname: str = ""
    name: str = ""
    addresses: tuple[str, ...] = ()  # `IP:PORT`, the one in use first
    state: str = "alive"  # alive, suspect, dead, left, unconfirmed
    available: bool = True  # use this for scheduling
    state_since: int = 0
    known_since: int = 0
    last_heard: int | None = None  # direct contact only, so not a liveness signal in large clusters
    roundtrip: float | None = None
    version: str = ""
    scan_age: int | None = None
    suspected_by: tuple[str, ...] = ()
    unreachable_from: tuple[str, ...] = ()


class PeersAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The agent's peers, its own `id` and its clock (`now`)."""

    peers: tuple[Peer, ...]
    now: int = 0
    id: str = ""


class Joined(msgspec.Struct, frozen=True, kw_only=True):
    """`state` is `alive` or `unanswered` if it was waited for."""

    ok: bool
    state: str | None = None
    id: str | None = None


class Missing(msgspec.Struct, frozen=True, kw_only=True):
    """A node whose data is missing from a result."""

    id: str
    name: str
    state: str
    reason: str


class Result(list[tuple[Labels, T]]):
    """A list of (labels, value) with the query's `warnings` and `missing` nodes."""

    def __init__(
        self, series: Sequence[tuple[Labels, T]], warnings: Sequence[str] = (), missing: Sequence[Missing] = ()
    ) -> None:
        super().__init__(series)
        self.warnings = list(warnings)
        self.missing = list(missing)


class Client:
    """One agent. Raises CantalError and its kinds; use as an asynchronous context manager, or `close` it."""

    def __init__(self, url: str = DEFAULT_URL, token: str | None = None, timeout: float = 10) -> None:
        self.url = url.rstrip("/")
        self._token = token
        self._timeout_s = timeout
        self._session: ClientSession | None = None
        self._peers: tuple[str, PeersAnswer] | None = None  # with its ETag

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def peers(self) -> PeersAnswer:
        """List the agent's peers. Cached by ETag, so it is cheap to poll."""
        known = {"If-None-Match": self._peers[0]} if self._peers is not None else {}
        status, headers, content = await self._exchange("GET", "/v1/peers", None, known)
        if status == 304 and self._peers is not None:
            return self._peers[1]
        found = _converted(content, PeersAnswer)
        self._peers = (headers["ETag"], found) if "ETag" in headers else None
        return found

    async def query(self, promql: str, at: float | None = None) -> Result[float]:
        """The value of each series now, or `at` a moment. A scalar is one value without labels."""
        arguments = {"query": promql} | ({} if at is None else {"time": repr(at)})
        data, warnings, missing = await self._api("query", arguments)
        if data["resultType"] in ("scalar", "string"):
            return Result([({}, float(data["result"][1]))], warnings, missing)
        if data["resultType"] != "vector":
            raise QueryRefused("bad_data", "this query returns a range vector; use `query_range`")
        return Result([(one["metric"], float(one["value"][1])) for one in data["result"]], warnings, missing)

    async def query_range(self, promql: str, start: float, end: float, step: float) -> Result[Points]:
        """The values of each series from `start` to `end`, one every `step` seconds."""
        arguments = {"query": promql, "start": repr(start), "end": repr(end), "step": repr(step)}
        data, warnings, missing = await self._api("query_range", arguments)
        series = [(one["metric"], [(at, float(value)) for at, value in one["values"]]) for one in data["result"]]
        return Result(series, warnings, missing)

    async def join(self, address: str, wait: float | None = None) -> Joined:
        """Make the agent join a peer, and optionally `wait` that many seconds for a reply."""
        body = {"address": address} if wait is None else {"address": address, "wait": round(wait * 1000)}
        return _converted(await self.ask("POST", "/v1/join", body, wait or 0), Joined)

    async def status(self) -> dict[str, Any]:
        return _converted(await self.ask("GET", "/v1/status"), dict[str, Any])

    async def ask(self, method: str, path: str, body: Any = None, wait: float = 0) -> bytes:
        """Send any request and return the raw response body."""
        data = None if body is None else msgspec.json.encode(body)
        _, _, content = await self._exchange(method, path, data, {"Content-Type": "application/json"}, wait)
        return content

    async def _api(self, path: str, arguments: Mapping[str, str]) -> tuple[dict[str, Any], list[str], list[Missing]]:
        form = urlencode({"timeout": repr(self._timeout_s), **arguments}).encode()
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        _, _, content = await self._exchange("POST", f"/api/v1/{path}", form, headers)
        found = _converted(content, dict[str, Any])
        return found["data"], found.get("warnings", []), msgspec.convert(found.get("missing", []), list[Missing])

    async def _exchange(
        self, method: str, path: str, body: bytes | None, headers: Mapping[str, str], wait: float = 0
    ) -> tuple[int, Mapping[str, str], bytes]:
        import aiohttp  # deferred: slow to import

        if self._session is None:
            self._session = aiohttp.ClientSession()
        own = {"Authorization": f"Bearer {self._token}"} if self._token else {}
        seconds = self._timeout_s + wait
        try:
            async with (
                asyncio.timeout(seconds),
                self._session.request(method, self.url + path, data=body, headers={**headers, **own}) as answer,
            ):
                content = await _read(answer.content)
                status, told = answer.status, answer.headers
        except TimeoutError as error:
            raise Timeout(f"the agent at {self.url} did not answer within {seconds:g} s") from error
        except aiohttp.ClientConnectorError as error:
            raise AgentUnreachable(f"no agent at {self.url}: {error.os_error.strerror or error}") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise AgentUnreachable(f"no agent at {self.url}: {str(error) or type(error).__name__}") from error
        if status >= 400:
            raise _refusal(status, content)
        return status, told, content


class BlockingClient:
    """A synchronous `Client`."""

    def __init__(self, url: str = DEFAULT_URL, token: str | None = None, timeout: float = 10) -> None:
        self._client = Client(url, token, timeout)
        self._runner = asyncio.Runner()

    def __enter__(self) -> BlockingClient:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._run(self._client.close())
        self._runner.close()

    def peers(self) -> PeersAnswer:
        return self._run(self._client.peers())

    def query(self, promql: str, at: float | None = None) -> Result[float]:
        return self._run(self._client.query(promql, at))

    def query_range(self, promql: str, start: float, end: float, step: float) -> Result[Points]:
        return self._run(self._client.query_range(promql, start, end, step))

    def join(self, address: str, wait: float | None = None) -> Joined:
        return self._run(self._client.join(address, wait))

    def status(self) -> dict[str, Any]:
        return self._run(self._client.status())

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        return self._runner.run(work)


def query_problem(text: str) -> str | None:
    """Why the text is not a PromQL query for a number or an instant vector, or None. Needs no agent."""
    from manor.cantal.promql import syntax  # slow to import

    try:
        kind = syntax.kind(syntax.parse(text))
    except syntax.BadQuery as error:
        return str(error)
    return None if kind in ("scalar", "instant vector") else f"it returns a {kind}, not a number or an instant vector"


def _converted(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CantalError(f"invalid response from the agent: {error}") from error


async def _read(content: Any) -> bytes:
    pieces, size = [], 0
    async for piece in content.iter_any():
        size += len(piece)
        if size > ANSWER_BYTES_MAX:
            raise ValueError(f"the answer has more than {ANSWER_BYTES_MAX} bytes")
        pieces.append(piece)
    return b"".join(pieces)


def _refusal(status: int, content: bytes) -> CantalError:
    try:
        found = msgspec.json.decode(content)
        type_, text = str(found.get("errorType", "refused")), str(found["error"])
    except (msgspec.MsgspecError, UnicodeDecodeError, KeyError, TypeError, AttributeError):
        type_, text = "refused", f"the agent answered with status {status}"
    return NotAuthorised(text) if status in (401, 403) else QueryRefused(type_, text, status)
