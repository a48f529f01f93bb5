"""What stands before the demo's nodes: one address for the pages, with the playground, and one for the site.

Both hand each request to a node that lives, and to another one when that does not answer. Visitors of the site are
spread over the nodes; the pages stay with one, since two nodes never know the same at the same moment. Their requests
get the token of this machine's administrator: whoever can open the address on loopback has started the demo.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import mimetypes
import socket
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp import web

from manor.cli.clusters import VERWALTER_PORT
from manor.demo.example_site import GuestBook
from manor.demo.load_generator import BALANCER_PORT
from manor.demo.playground import BOOK, NotPossible, Playground
from manor.kernel import namespaces

CONNECT_WITHIN_S: Final = 1.5
ANSWER_WITHIN_S: Final = 60.0
BODY_BYTES_MAX: Final = 16 << 20
LEFT_OUT: Final = frozenset(  # headers that are about one connection, or that the library writes anew
    {"connection", "keep-alive", "transfer-encoding", "content-length", "content-encoding", "te", "trailer", "upgrade"}
)


class Front:
    """Both servers, in a thread with an event loop of its own."""

    def __init__(self, book: GuestBook, playground: Playground, host: str, pages_port: int, site_port: int) -> None:
        self._book = book
        self._playground = playground
        self._host = host
        self._ports = {pages_port: self._pages, site_port: self._site}
        self._turn = itertools.count()
        self._answers = ""  # the node that answers the pages
        self._sessions: dict[tuple[int, int], aiohttp.ClientSession] = {}  # by pid of the node, and port
        self._started = threading.Event()
        self._failure: OSError | None = None
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="front", daemon=True)

    def __enter__(self) -> Front:
        self._thread.start()
        self._started.wait()
        if self._failure is not None:
            raise self._failure
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_until_complete(self._listen())
        except OSError as error:
            self._failure = error
            return
        finally:
            self._started.set()
        self._loop.run_forever()
        self._loop.run_until_complete(self._close())

    async def _listen(self) -> None:
        self._runners = []
        for port, handler in self._ports.items():
            runner = web.ServerRunner(web.Server(handler), handle_signals=False)
            await runner.setup()
            self._runners.append(runner)
            await web.TCPSite(runner, self._host, port).start()

    async def _close(self) -> None:
        for runner in self._runners:
            await runner.cleanup()
        for session in self._sessions.values():
            await session.close()

    # --- the two services ---------------------------------------------------------------------------------------

    async def _site(self, request: web.BaseRequest) -> web.StreamResponse:
        return await self._hand_on(request, BALANCER_PORT, {"X-Forwarded-For": request.remote or ""})

    async def _pages(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path.startswith("/playground/"):
            return await self._play(request)
        if request.path.startswith("/book/"):
            return read_book(request.path.removeprefix("/book/"))
        origin = request.headers.get("Origin")
        if origin is not None and origin != f"http://{request.host}":
            return web.json_response(
                {"error": "a page of another host may not do this", "code": "forbidden"}, status=403
            )
        token = self._book.token
        return await self._hand_on(request, VERWALTER_PORT, {"Authorization": f"Bearer {token}"} if token else {})

    async def _play(self, request: web.BaseRequest) -> web.StreamResponse:
        loop = asyncio.get_running_loop()
        name = request.path.removeprefix("/playground/")
        if request.method == "GET" and name == "state":
            return _answer(await loop.run_in_executor(None, self._playground.state))
        if request.method == "GET" and name == "events":
            after = request.query.get("after", "0")
            return _answer({"events": self._playground.events_after(int(after) if after.isdecimal() else 0)})
        if request.method == "POST" and name.startswith("actions/"):
            if request.headers.get("Origin") not in (None, f"http://{request.host}"):
                return _answer({"error": "a page of another host may not do this"}, 403)
            if request.content_type != "application/json":
                return _answer({"error": "`Content-Type: application/json` would be right"}, 415)
            try:
                return _answer({"event": self._playground.press(name.removeprefix("actions/"))}, 202)
            except KeyError:
                return _answer({"error": "there is no such button"}, 404)
            except NotPossible as refusal:
                return _answer({"error": str(refusal)}, 409)
        return _answer({"error": "no such path"}, 404)

    # --- to a node that lives -----------------------------------------------------------------------------------

    async def _hand_on(self, request: web.BaseRequest, port: int, more: Mapping[str, str]) -> web.StreamResponse:
        body = await request.content.read(BODY_BYTES_MAX) if request.body_exists else None
        headers = {name: value for name, value in request.headers.items() if name.lower() not in LEFT_OUT}
        is_question = request.method in ("GET", "HEAD")
        refusal, last = None, "no node lives"
        for node in self._in_order(port):
            try:
                async with self._session(node, port).request(
                    request.method,
                    f"http://127.0.0.1:{port}{request.raw_path}" if port != BALANCER_PORT else self._url(node, request),
                    headers={**headers, **more},
                    data=body,
                    allow_redirects=False,
                ) as answer:
                    content = await answer.read()
                    kept = [(name, value) for name, value in answer.headers.items() if name.lower() not in LEFT_OUT]
                    response = web.Response(status=answer.status, body=content)
                    for name, value in kept:
                        if name.lower() == "content-type":
                            response.headers[name] = value
                        else:
                            response.headers.add(name, value)
                    if answer.status == 503 and is_question:
                        refusal = response  # it has just started, say; another may know
                        continue
                    if port != BALANCER_PORT:
                        self._answers = node
                    return response
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                last = f"{node}: {error or type(error).__name__}"
                if not is_question and not isinstance(error, aiohttp.ClientConnectorError | ConnectionRefusedError):
                    break  # it may have been done already
        return refusal or _answer({"error": f"no node answers ({last})", "code": "unavailable"}, 502)

    def _in_order(self, port: int) -> list[str]:
        nodes = self._playground.reachable()
        if port != BALANCER_PORT:
            return sorted(nodes, key=lambda name: name != self._answers)
        first = next(self._turn) % max(1, len(nodes))
        return nodes[first:] + nodes[:first]

    def _url(self, node: str, request: web.BaseRequest) -> str:
        return f"http://{self._book.cluster.address(node)}:{BALANCER_PORT}{request.raw_path}"

    def _session(self, node: str, port: int) -> aiohttp.ClientSession:
        """One a node and port; verwalter is asked at its own loopback, where tokens need no certificates."""
        running = self._book.cluster.record.running.get(node)
        if running is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "it has just lost its power")
        pid = running.pid
        session = self._sessions.get((pid, port))
        if session is None:
            factory = _sockets_in(pid) if port != BALANCER_PORT else None
            session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(socket_factory=factory, limit=50),
                timeout=aiohttp.ClientTimeout(total=ANSWER_WITHIN_S, sock_connect=CONNECT_WITHIN_S),
                auto_decompress=True,
                cookie_jar=aiohttp.DummyCookieJar(),
            )
            self._sessions[pid, port] = session
        return session


def read_book(name: str) -> web.Response:
    """A page, or what belongs to one."""
    path = (BOOK / name).resolve()
    path = path / "index.html" if path.is_dir() else path
    if not path.is_relative_to(BOOK) or not path.is_file():
        return _answer({"error": "the book has no such page"}, 404)
    return web.Response(body=path.read_bytes(), content_type=mimetypes.guess_type(path)[0] or "text/plain")


def _sockets_in(pid: int) -> Callable[[Any], Any]:
    """Sockets belong to the network in which they are made, whoever uses them."""

    def make(address: Any) -> socket.socket:
        family, kind, protocol = address[:3]
        made: socket.socket = namespaces.in_network_namespace(
            f"/proc/{pid}/ns/net", lambda: socket.socket(family, kind, protocol)
        )
        made.setblocking(False)
        return made

    return make


def _answer(document: Any, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(document), status=status, content_type="application/json")
