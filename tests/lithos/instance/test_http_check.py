"""HTTP health checks against real sockets: which responses pass, and what the server sees."""

import asyncio
import socket

import pytest

from manor.host.lithos_files.container import HttpProbe, Probe
from manor.host.lithos_files.state import Record
from manor.lithos.events import RunProbe
from manor.lithos.instance import http_check
from manor.lithos.instance.health_checks import Prober
from manor.lithos.master.threads import in_thread
from tests.lithos.desired_state import instance
from tests.lithos.machine import PATIENCE_S
from tests.ports import free_port

OK = b"HTTP/1.1 200 OK\r\n"


def check(parts, *, address="127.0.0.1", keep_open=False, **options):
    """Return the check's failure and the request. Fails if the server cannot send all parts."""

    async def run():
        loop, port = asyncio.get_running_loop(), free_port()
        web = instance(readiness=Probe(http=HttpProbe(port=str(port), **options), timeout=PATIENCE_S))
        record = Record(name="shop/web.0", owner="master", config="{}", id="x", boot_id="", state="running")
        with socket.create_server(
            (address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET
        ) as server:
            server.setblocking(False)
            probe = asyncio.ensure_future(Prober(None, in_thread).run(RunProbe(web, record, web.readiness, False)))
            with (await asyncio.wait_for(loop.sock_accept(server), PATIENCE_S))[0] as connection:
                request = await loop.sock_recv(connection, 4096)
                for part in parts:
                    await loop.sock_sendall(connection, part)
                    await asyncio.sleep(0.005)
                if keep_open:
                    await probe
            return (await probe).failure, request

    return asyncio.run(run())


RESPONSES = {
    "slow body": [OK + b"Content-Length: 3\r\n\r\n", b"a", b"b", b"c"],
    "large body": [OK + b"Content-Length: 4000000\r\n\r\n", *[b"x" * 1_000_000] * 4],
    "chunked": [OK + b"Transfer-Encoding: chunked\r\n\r\n", b"1\r\na\r\n", b"1\r\nb\r\n", b"0\r\n\r\n"],
    "until close": [b"HTTP/1.0 200 OK\r\n\r\n", b"a", b"b", b"c"],
    "no reason": [b"HTTP/1.1 204\r\n\r\n"],
    "bare newlines": [b"HTTP/1.1 200 OK\nServer: x\n\nfine"],
    "split status": [b"HT", b"TP/1.1 2", b"00 OK\r\n\r\n"],
    "early hints": [b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n", OK + b"\r\n"],
    "large headers": [OK + b"Set-Cookie: " + b"x" * 90_000 + b"\r\n\r\n"],
    "invalid header": [OK + b"Odd Name : 1\r\n\r\n", b"a", b"b", b"c"],
    "status line only": [OK],
    "redirect": [b"HTTP/1.1 302 Found\r\nLocation: /login\r\n\r\n"],
}


@pytest.mark.parametrize("name", RESPONSES)
def test_healthy_responses_pass_and_are_read_to_the_end(name, monkeypatch):
    monkeypatch.setattr(http_check, "BODY_WAIT_S", PATIENCE_S)
    assert check(RESPONSES[name])[0] is None


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 503 Later\r\nOdd Name: 1\r\n\r\n", "answered 503"),
        (b"SSH-2.0-OpenSSH 200\r\n", "the response is not HTTP"),
        (b"", "connection closed without a response"),
    ],
)
def test_failures_name_their_cause(response, reason):
    assert check([response])[0].endswith(reason)


def test_an_endless_body_passes(monkeypatch):
    monkeypatch.setattr(http_check, "BODY_WAIT_S", 0.05)
    assert check([OK + b"\r\ndata: 1\n"], keep_open=True)[0] is None


def test_host_and_path_are_encoded():
    _, request = check([OK + b"\r\n"], host="bücher.example", path="/süß?a=%20&b=1")
    assert request.startswith(b"GET /s%C3%BC%C3%9F?a=%20&b=1 HTTP/1.1\r\nHost: xn--bcher-kva.example\r\n")


def test_a_server_on_ipv6_loopback_is_found():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("IPv6 is disabled")
    failure, request = check([OK + b"\r\n"], address="::1")
    assert failure is None and b"Host: [::1]:" in request
