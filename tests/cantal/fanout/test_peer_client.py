"""The connection pool, against a scripted peer on loopback."""

import asyncio
import contextlib

import pytest

from manor.cantal.compression import CorruptData
from manor.cantal.fanout.peer_client import PeerClient

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@contextlib.asynccontextmanager
async def peer(*responses: bytes, idle_s: float = 60):
    """Yield a function that posts, the peer's connections, and an event that is set when one has ended."""
    left, writers, ended = list(responses), [], asyncio.Event()

    async def serve(reader, writer):
        writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            while await reader.readuntil(b"ping"):
                writer.write(left.pop(0))
        ended.set()

    client = PeerClient(requests_max=1, connect_within_s=60, idle_s=idle_s, response_bytes_max=5)
    async with asyncio.timeout(60), await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with contextlib.closing(client):
            yield lambda: client.post(address, "/", {}, b"ping"), writers, ended


def test_a_connection_is_reused_until_the_peer_closes_it():
    async def story():
        async with peer(OK, OK, OK) as (post, connections, ended):
            assert await post() == await post() == (200, b"ok")
            assert len(connections) == 1
            connections[0].write_eof()
            connections[0].close()
            await ended.wait()
            assert await post() == (200, b"ok")

    asyncio.run(story())


def test_an_idle_connection_is_closed():
    async def story():
        async with peer(OK, OK, idle_s=0.01) as (post, connections, ended):
            await post()
            await ended.wait()
            assert (await post(), len(connections)) == ((200, b"ok"), 2)

    asyncio.run(story())


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (b"nonsense\r\n\r\n", ConnectionError),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n123456", CorruptData),
        (OK[:-1], TimeoutError),
    ],
)
def test_a_failed_request_does_not_affect_the_next(response, error):
    async def story():
        async with peer(OK, response, OK) as (post, connections, ended):
            await post()
            with pytest.raises(error):
                await asyncio.wait_for(post(), 0.1 if error is TimeoutError else None)
            await ended.wait()
            assert (await post(), len(connections)) == ((200, b"ok"), 2)

    asyncio.run(story())
