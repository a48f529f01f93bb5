"""The demo's reverse proxy: one port for the web UI and playground, one for the site.

Both fail over to another node. Site requests are balanced round-robin; the web UI sticks to one node, for a consistent
view. Web UI requests get the admin token, so anyone who can reach that port controls the demo cluster.

The web UI shows the playground when `GET /playground/state` returns JSON; `web/src/api/playground.ts` has that API.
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

from manor.cli.demo.example_site import GuestBook
from manor.cli.demo.load_generator import BALANCER_PORT
from manor.cli.demo.playground import DOCUMENTATION, NotPossible, Playground
from manor.config.ports import VERWALTER_PORT
from manor.host.kernel import namespaces

CONNECT_WITHIN_S: Final = 1.5
ANSWER_WITHIN_S: Final = 60.0
BODY_BYTES_MAX: Final = 16 << 20
LEFT_OUT: Final = frozenset(  # hop-by-hop headers, and those that aiohttp sets
    {"connection", "keep-alive", "transfer-encoding", "content-length", "content-encoding", "te", "trailer", "upgrade"}
)


class DemoProxy:
    """Runs both servers in a background thread."""

    def __init__(self, book: GuestBook, playground: Playground, host: str, pages_port: int, site_port: int) -> None:
        self._book = book
        self._playground = playground
        self._host = host
        self._ports = {pages_port: self._pages, site_port: self._site}
        self._turn = itertools.count()
        self._ui_node = ""  # the node that serves the web UI
        self._sessions: dict[tuple[int, int], aiohttp.ClientSession] = {}  # by pid of the node, and port
        self._started = threading.Event()
        self._failure: OSError | None = None
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="front", daemon=True)

    def __enter__(self) -> DemoProxy:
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
        return await self._forward(request, BALANCER_PORT, {"X-Forwarded-For": request.remote or ""})

    async def _pages(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path.startswith("/playground/"):
            return await self._play(request)
        if request.path.startswith("/book/"):
            return serve_documentation(request.path.removeprefix("/book/"))
        origin = request.headers.get("Origin")
        if origin is not None and origin != f"http://{request.host}":
            return web.json_response(
                {"error": "cross-origin requests are not allowed", "code": "forbidden"}, status=403
            )
        token = self._book.token
        return await self._forward(request, VERWALTER_PORT, {"Authorization": f"Bearer {token}"} if token else {})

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
                return _answer({"error": "cross-origin requests are not allowed"}, 403)
            if request.content_type != "application/json":
                return _answer({"error": "expected `Content-Type: application/json`"}, 415)
            try:
                return _answer({"event": self._playground.press(name.removeprefix("actions/"))}, 202)
            except KeyError:
                return _answer({"error": "there is no such button"}, 404)
            except NotPossible as refusal:
                return _answer({"error": str(refusal)}, 409)
        return _answer({"error": "no such path"}, 404)

    # --- forwarding ---------------------------------------------------------------------------------------------

    async def _forward(self, request: web.BaseRequest, port: int, more: Mapping[str, str]) -> web.StreamResponse:
        body = await request.clone(client_max_size=BODY_BYTES_MAX).read() if request.body_exists else None
        headers = {name: value for name, value in request.headers.items() if name.lower() not in LEFT_OUT}
        is_safe = request.method in ("GET", "HEAD")
        refusal, last = None, "all nodes are down"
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
                    if answer.status == 503 and is_safe:
                        refusal = response  # perhaps still starting: try the next node
                        continue
                    if port != BALANCER_PORT:
                        self._ui_node = node
                    return response
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                last = f"{node}: {str(error) or type(error).__name__}"
                if not is_safe and not isinstance(error, aiohttp.ClientConnectorError | ConnectionRefusedError):
                    break  # the request may have taken effect
        return refusal or _answer({"error": f"no node answers ({last})", "code": "unavailable"}, 502)

    def _in_order(self, port: int) -> list[str]:
        nodes = self._playground.reachable()
        if port != BALANCER_PORT:
            return sorted(nodes, key=lambda name: name != self._ui_node)
        first = next(self._turn) % max(1, len(nodes))
        return nodes[first:] + nodes[:first]

    def _url(self, node: str, request: web.BaseRequest) -> str:
        return f"http://{self._book.cluster.address(node)}:{BALANCER_PORT}{request.raw_path}"

    def _session(self, node: str, port: int) -> aiohttp.ClientSession:
        """Return the session for a node and port. verwalter is reached on its loopback, where tokens need no TLS."""
        running = self._book.cluster.record.running.get(node)
        if running is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the node is off")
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


def serve_documentation(name: str) -> web.Response:
    """Serve a file of the built documentation."""
    path = (DOCUMENTATION / name).resolve()
    path = path / "index.html" if path.is_dir() else path
    if not path.is_relative_to(DOCUMENTATION) or not path.is_file():
        return _answer({"error": "no such documentation page"}, 404)
    return web.Response(body=path.read_bytes(), content_type=mimetypes.guess_type(path)[0] or "text/plain")


def _sockets_in(pid: int) -> Callable[[Any], Any]:
    """Return a factory for sockets in a process's network namespace."""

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
