"""The client of commands: one question to an agent, one answer, what can go wrong as types. It blocks.

    agent = Client("http://127.0.0.1:8379", token=token)
    nodes = agent.get("/v1/nodes")                                   # plain data; raises ClientError and its kinds
    answer = agent.ask("POST", "/v1/actions", {"do": "scale"})       # whatever its status

With `through`, the question goes to a machine that `ssh` reaches, and there to a port of its own loopback: so no token
crosses a network in the clear, and nobody needs certificates.
"""

from __future__ import annotations

import contextlib
import http.client
import socket
import ssl
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec

from manor.config.errors import ManorError
from manor.ports import VERWALTER_PORT

if TYPE_CHECKING:
    from manor.trust.requests import Signer

CONNECT_WITHIN_S: Final = 5.0
ANSWER_WITHIN_S: Final = 30.0
ANSWER_BYTES_MAX: Final = 64 << 20
SSH_ENDS_WITHIN_S: Final = 2.0


class ClientError(ManorError):
    """http://10.0.0.1:8379/v1/nodes: ...: what the agent said, or why there is no answer"""


class BadAddress(ClientError):
    """`web1:x` is no address of an agent; `http://HOST:8379` would be right"""

    exit_status = 2


class NoConnection(ClientError):
    exit_status = 3


class NoAnswer(NoConnection):
    """There is a connection, but no answer in time."""


class NotAuthorised(ClientError):
    exit_status = 5


class Refused(ClientError):
    """Any other status than success; `document` is what came with it."""

    def __init__(self, text: str, status: int, document: Mapping[str, Any]) -> None:
        super().__init__(text)
        self.status = status
        self.document = document


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    headers: Mapping[str, str]  # names in small letters
    body: bytes

    @property
    def problem(self) -> dict[str, Any]:
        """The document of an error; empty if there is none."""
        with contextlib.suppress(msgspec.DecodeError):
            document = msgspec.json.decode(self.body)
            if isinstance(document, dict):
                return document
        return {}


@dataclass(frozen=True, slots=True)
class Client:
    """One agent. `url` is `http://HOST[:PORT]`, `https://…` or `HOST:PORT`.

    Attributes:
        through: what `ssh` calls the machine; HOST and PORT are then as that machine sees them.
        ssh: the program, with options.
        ca: certificates to trust for https, beside the system's.
    """

    url: str
    token: str | None = None
    signer: Signer | None = None  # asked where there is no token
    default_port: int = VERWALTER_PORT
    answer_within_s: float = ANSWER_WITHIN_S
    through: str | None = None
    ssh: tuple[str, ...] = ("ssh",)
    ca: Path | None = None
    dial: Callable[[str, int], socket.socket] | None = None  # another way to a connection

    def at(self, address: str) -> Client:
        """Another agent, by `HOST:PORT`."""
        return replace(self, url=f"{self._parts[0]}://{address}")

    def get(self, path: str, into: Any = Any) -> Any:
        return self.decoded("GET", path, self.ask("GET", path), into)

    def send(self, method: str, path: str, body: Any = None, into: Any = Any) -> Any:
        return self.decoded(method, path, self.ask(method, path, body), into)

    def decoded(self, method: str, path: str, answer: Answer, into: Any = Any) -> Any:
        """The answer's document, None if it has none. Raises ClientError for every status but success."""
        self.check(method, path, answer)
        try:
            return msgspec.json.decode(answer.body, type=into) if answer.body else None
        except msgspec.MsgspecError as error:
            raise ClientError(f"{self.url}{path}: not the answer of an agent of manor: {error}") from error

    def check(self, method: str, path: str, answer: Answer) -> None:
        if 200 <= answer.status < 300:
            return
        problem = answer.problem
        text = f"{self.url}{path}: {problem.get('error') or f'{method} was answered with HTTP status {answer.status}'}"
        if answer.status in (401, 403):
            raise NotAuthorised(text)
        raise Refused(text, answer.status, problem)

    def ask(self, method: str, path: str, body: Any = None, *, headers: Mapping[str, str] | None = None) -> Answer:
        """Any answer, whatever its status. A body is bytes, or a document. Raises NoConnection."""
        sent = {"Accept": "application/json"}
        if body is not None:
            sent["Content-Type"] = "application/octet-stream" if isinstance(body, bytes) else "application/json"
        if self.token is not None:
            sent["Authorization"] = f"Bearer {self.token}"
        content = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        if self.token is None and self.signer is not None:
            sent["Authorization"] = self.signer(method, path, content or b"")
        with self._connected() as connection:
            try:
                connection.request(method, path, content, sent | dict(headers or {}))
                response = connection.getresponse()
                received = response.read(ANSWER_BYTES_MAX + 1)
            except TimeoutError as error:
                raise NoAnswer(f"{self.url}{path}: no answer within {self.answer_within_s:g} s") from error
            except (OSError, http.client.HTTPException) as error:
                raise NoConnection(f"{self.url}{path}: {reason(error)}") from error
        if len(received) > ANSWER_BYTES_MAX:
            raise ClientError(f"{self.url}{path}: the answer has more than {ANSWER_BYTES_MAX >> 20} MiB")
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
            raise BadAddress(
                f"`{self.url}` is no address of an agent; `http://HOST:{self.default_port}` would be right"
            )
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
        with contextlib.closing(connection), contextlib.ExitStack() as opened:
            if self.through is not None:
                connection.sock = opened.enter_context(
                    _forwarded((*self.ssh, "-T", "-W", f"{host}:{port}", "--", self.through))
                )
            else:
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
def _forwarded(words: Sequence[str]) -> Any:
    """A socket whose other end is what `ssh -W` names; it says itself what goes wrong."""
    ours, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen(words, stdin=theirs.fileno(), stdout=theirs.fileno())
    try:
        yield ours
    finally:
        ours.close()
        try:
            process.wait(SSH_ENDS_WITHIN_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def reason(error: Exception) -> str:
    """The kernel's word for it."""
    if isinstance(error, socket.gaierror):
        return str(error.args[1])
    if isinstance(error, TimeoutError):
        return "no connection in time"
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
