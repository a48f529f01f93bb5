"""A blocking HTTP client for the cantal and verwalter APIs, with typed errors.

    agent = Client("http://127.0.0.1:8379", token=token)
    status = agent.get("/v1/status", Status)          # decoded and validated; raises ClientError
    response = agent.ask("GET", "/v1/health")         # the raw response, whatever its status

With `through`, requests are tunnelled over ssh to a machine's loopback interface, which protects tokens without TLS.
"""

from __future__ import annotations

import contextlib
import http.client
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, overload
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.ports import VERWALTER_PORT
from manor.http import agent_clock
from manor.http.pipelining import SharedSocket
from manor.http.ssh import session_command
from manor.http.tunnels import SSH_ENDS_WITHIN_S as SSH_ENDS_WITHIN_S
from manor.http.tunnels import tunnel

if TYPE_CHECKING:
    from manor.http.trust.requests import Signer

CONNECT_WITHIN_S: Final = 5.0
ANSWER_WITHIN_S: Final = 30.0
ACTION_WITHIN_S: Final = 160.0  # verwalter holds an action for up to 140 s, and a node that forwards it for 150 s
ANSWER_BYTES_MAX: Final = 64 << 20

T = TypeVar("T")


class ClientError(ManorError):
    """A request failed."""


class BadAddress(ClientError):
    """The URL or CA file is invalid."""

    exit_status = 2


class NoConnection(ClientError):
    exit_status = 3


class NoAnswer(NoConnection):
    """The connection was made, but the response timed out."""


class NotAuthorised(ClientError):
    exit_status = 5


class Refused(ClientError):
    """The agent returned an error status; `document` is the decoded body."""

    def __init__(self, text: str, status: int, document: Mapping[str, Any]) -> None:
        super().__init__(text)
        self.status = status
        self.document = document


class Call(NamedTuple):
    """A request, with bytes or a JSON body."""

    method: str
    path: str
    body: Any = None


class Answer(msgspec.Struct, frozen=True):
    status: int
    headers: Mapping[str, str]  # names in lower case
    body: bytes

    @property
    def problem(self) -> dict[str, Any]:
        """The JSON body of an error response, or an empty dict."""
        with contextlib.suppress(msgspec.DecodeError):
            document = msgspec.json.decode(self.body)
            if isinstance(document, dict):
                return document
        return {}


class Failover:
    """The ssh destination that a client and its copies use. It is chosen again after a connection has failed."""

    def __init__(self, login: str, choose: Callable[[], str]) -> None:
        self._login: str | None = login
        self._choose = choose
        self.last_login = login  # also after it has failed

    def login(self) -> str:
        """Return the destination for the next connection. Raises NoConnection if none responds."""
        login = self._login or self._choose()
        self._login = self.last_login = login
        return login

    def note_failure(self) -> None:
        self._login = None


class Client(msgspec.Struct, frozen=True):
    """A client for one agent. `url` is `http://HOST[:PORT]`, `https://…` or `HOST:PORT`.

    Attributes:
        through: an ssh destination to tunnel through; HOST and PORT are resolved there.
        ssh: the ssh command, with options.
        ca: CA certificates to trust for https.
        action_within_s: the timeout of `send_action`. By default it outlasts the server's.
        token_remedy: how the user gets a token, for the error if there is none.
        failover: replaces `through` after a failure. Only `get` repeats the request that has failed.
    """

    url: str
    token: str | None = None
    signer: Signer | None = None  # signs requests if there is no token
    default_port: int = VERWALTER_PORT
    answer_within_s: float = ANSWER_WITHIN_S
    through: str | None = None
    ssh: tuple[str, ...] = ("ssh",)
    ca: Path | None = None
    dial: Callable[[str, int], socket.socket] | None = None  # opens connections instead of the default
    connection: http.client.HTTPConnection | None = None  # set by `keep_alive`
    action_within_s: float = ACTION_WITHIN_S
    token_remedy: str = ""
    failover: Failover | None = None

    def pinned(self) -> Client:
        """Return a client that always connects to `through`, for requests that concern that node."""
        return replace(self, failover=None)

    @property
    def login(self) -> str | None:
        """The ssh destination of the latest request, if requests are tunnelled."""
        return self.through if self.failover is None else self.failover.last_login

    def _describe(self, path: str) -> str:
        """Name a request in an error. Through ssh, a loopback address is only the far end of the tunnel."""
        return self.login if self.login and self._parts[1] == "127.0.0.1" else f"{self.url}{path}"

    def at(self, address: str) -> Client:
        """Return a client with the same settings for another `HOST:PORT`."""
        return replace(self, url=f"{self._parts[0]}://{address}", connection=None)

    @contextlib.contextmanager
    def keep_alive(self) -> Iterator[Client]:
        """Yield a client for one thread, whose requests share a connection. Once that is lost, they all fail."""
        with self._connected() as connection, contextlib.closing(connection):
            connection.auto_open = 0  # reconnecting would bypass the tunnel
            yield replace(self, connection=connection)

    @overload
    def get(self, path: str, into: type[T]) -> T: ...
    @overload
    def get(self, path: str, into: Any = ...) -> Any: ...
    def get(self, path: str, into: Any = Any) -> Any:
        """Return the response as the type `into`, or as plain JSON without one. Raises ClientError."""
        return self.decoded("GET", path, self._read(path), into)

    def _read(self, path: str) -> Answer:
        """Send a GET request, and repeat it once if the client has to move to another node."""
        if self.failover is None or self.connection is not None:
            return self.ask("GET", path)
        first_login = self.failover.login()
        try:
            return self.ask("GET", path)
        except NoConnection:
            if self.failover.login() == first_login:
                raise
        return self.ask("GET", path)

    @overload
    def send(self, method: str, path: str, body: Any, into: type[T]) -> T: ...
    @overload
    def send(self, method: str, path: str, body: Any = None, *, into: type[T]) -> T: ...
    @overload
    def send(self, method: str, path: str, body: Any = None, into: Any = ...) -> Any: ...
    def send(self, method: str, path: str, body: Any = None, into: Any = Any) -> Any:
        return self.decoded(method, path, self.ask(method, path, body), into)

    def send_action(self, action: Mapping[str, Any]) -> Any:
        """Send an action to the scheduler, and return its response.

        An action stays queued when its client gives up, so an early timeout would report a failure that is none.
        """
        return replace(self, answer_within_s=self.action_within_s).send("POST", "/v1/action", action, object)

    @overload
    def decoded(self, method: str, path: str, answer: Answer, into: type[T]) -> T: ...
    @overload
    def decoded(self, method: str, path: str, answer: Answer, into: Any = ...) -> Any: ...
    def decoded(self, method: str, path: str, answer: Answer, into: Any = Any) -> Any:
        """Decode a response's JSON body (None if empty). Raises ClientError for an error status."""
        self.check(method, path, answer)
        try:
            return msgspec.json.decode(answer.body, type=into) if answer.body else None
        except msgspec.MsgspecError as error:
            raise ClientError(f"{self._describe(path)}: not a response from a manor agent: {error}") from error

    def check(self, method: str, path: str, answer: Answer) -> None:
        if 200 <= answer.status < 300:
            return
        problem = answer.problem
        text = f"{self._describe(path)}: {problem.get('error') or f'{method} returned HTTP status {answer.status}'}"
        if answer.status == 401 and self.token is None and self.token_remedy:
            raise NotAuthorised(f"this needs a token; {self.token_remedy}")
        if answer.status in (401, 403):
            raise NotAuthorised(problem.get("error") or text)
        raise Refused(text, answer.status, problem)

    def ask(self, method: str, path: str, body: Any = None, *, headers: Mapping[str, str] | None = None) -> Answer:
        """Send a request with bytes or a JSON body, and return the response of any status. Raises NoConnection."""
        with self._exchanging(path) as connection:
            self._send(connection, Call(method, path, body), headers or {})
            return self._receive(connection, path)

    def ask_all(self, calls: Sequence[Call], headers: Mapping[str, str] | None = None) -> list[Answer]:
        """Send requests in one round trip. The agent handles them in order. Raises NoConnection.

        The responses end early if it closes the connection, as it does after a failure with `STOP_ON_FAILURE`.
        """
        answers = []
        with self._exchanging(calls[0].path) as connection, contextlib.ExitStack() as stack:
            shared = SharedSocket(connection.sock)
            stack.callback(shared.release)
            exchanges = [shared.exchange(connection) for _ in calls]
            for exchange, call in zip(exchanges, calls, strict=True):
                self._send(exchange, call, headers or {})
            for exchange, call in zip(exchanges, calls, strict=True):
                answers.append(self._receive(exchange, call.path))
                if answers[-1].headers.get("connection") == "close":
                    connection.close()
                    break
        return answers

    @contextlib.contextmanager
    def _exchanging(self, path: str) -> Iterator[http.client.HTTPConnection]:
        with contextlib.nullcontext(self.connection) if self.connection else self._connected() as connection:
            try:
                if connection.sock is not None:  # else a shared connection is lost, and the request raises that
                    connection.sock.settimeout(self.answer_within_s)
                yield connection
            except TimeoutError as error:
                raise NoAnswer(f"{self._describe(path)}: no answer within {self.answer_within_s:g} s") from error
            except (OSError, http.client.HTTPException) as error:
                raise NoConnection(f"{self._describe(path)}: {reason(error)}") from error

    def _send(self, connection: http.client.HTTPConnection, call: Call, headers: Mapping[str, str]) -> None:
        method, path, body = call
        sent = {"Accept": "application/json"}
        if body is not None:
            sent["Content-Type"] = "application/octet-stream" if isinstance(body, bytes) else "application/json"
        if self.token is not None:
            sent["Authorization"] = f"Bearer {self.token}"
        content = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        if self.token is None and self.signer is not None:
            sent["Authorization"] = self.signer(method, path, content or b"")
        connection.request(method, path, content, sent | dict(headers))

    def _receive(self, connection: http.client.HTTPConnection, path: str) -> Answer:
        response = connection.getresponse()
        agent_clock.note_date(response.getheader("Date", ""))
        received = response.read(ANSWER_BYTES_MAX + 1)
        if len(received) > ANSWER_BYTES_MAX:
            raise ClientError(f"{self._describe(path)}: the response exceeds {ANSWER_BYTES_MAX >> 20} MiB")
        return Answer(response.status, {name.lower(): value for name, value in response.getheaders()}, received)

    @property
    def _parts(self) -> tuple[str, str, int]:
        text = self.url if "://" in self.url else f"http://{self.url}"
        try:
            parts = urlsplit(text)
            host, port = parts.hostname, parts.port or self.default_port
        except ValueError:
            parts, host, port = urlsplit(""), None, 0
        if parts.scheme not in ("http", "https") or not host or parts.path not in ("", "/") or parts.query:
            raise BadAddress(f"invalid agent address `{self.url}`; expected `http://HOST:{self.default_port}`")
        return parts.scheme, host, port

    @contextlib.contextmanager
    def _connected(self) -> Any:
        scheme, host, port = self._parts
        within_s = min(CONNECT_WITHIN_S, self.answer_within_s)
        if scheme == "https":
            try:
                context = ssl.create_default_context(cafile=None if self.ca is None else str(self.ca))
            except (OSError, ssl.SSLError) as error:
                raise BadAddress(f"{self.ca}: {reason(error)}") from error
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                host, port, timeout=within_s, context=context
            )
        else:
            connection = http.client.HTTPConnection(host, port, timeout=within_s)
        with contextlib.ExitStack() as opened:
            if self.through is not None:
                login = self.through if self.failover is None else self.failover.login()
                connection.sock = opened.enter_context(self._tunnel(login, host, port))
            else:
                opened.callback(connection.close)
                try:
                    if self.dial is None:
                        connection.connect()
                    else:
                        connection.sock = self.dial(host, port)
                except (OSError, http.client.HTTPException) as error:
                    raise NoConnection(f"{self.url}: {reason(error)}") from error
            connection.sock.settimeout(self.answer_within_s)
            yield connection

    @contextlib.contextmanager
    def _tunnel(self, login: str, host: str, port: int) -> Iterator[socket.socket]:
        """If ssh fails, its message becomes the error: the caller may go on with another node, and show nothing."""
        command = (*session_command(self.ssh, login), "-T", "-W", f"{host}:{port}", "--", login)
        failures: list[str] = []
        try:
            with tunnel(command, f"tunnel to {login}, port {port}: ", failures) as connection:
                yield connection
        except NoConnection as error:
            if self.failover is not None:
                self.failover.note_failure()
            if failures:
                raise type(error)(failures[0]) from error
            if isinstance(error.__cause__, Exception):  # the URL is only the far end of the tunnel
                raise type(error)(f"{login} does not respond on port {port}: {reason(error.__cause__)}") from error
            raise


def reason(error: Exception) -> str:
    """Describe a socket error without its number."""
    if isinstance(error, socket.gaierror):
        return str(error.args[1])
    if isinstance(error, TimeoutError):
        return "connection timed out"
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
