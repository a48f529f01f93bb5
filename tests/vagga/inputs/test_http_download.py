"""Downloads against a scripted HTTP server: resumption, Retry-After, credentials and proxies."""

import http.server
import threading
import time
from types import SimpleNamespace

import pytest

from manor.vagga.errors import PreparationError
from manor.vagga.inputs import http_download
from manor.vagga.warm_start.runner import PROXIES


@pytest.fixture
def server(tmp_path, monkeypatch):
    """`fetch(url, *responses)` downloads while the server plays (status, headers, body) in order."""
    script, seen = [], SimpleNamespace(requests=[], delays=[])
    monkeypatch.setattr(http_download, "time", SimpleNamespace(sleep=seen.delays.append, time=time.time))
    for name in (*PROXIES, *map(str.upper, PROXIES)):
        monkeypatch.delenv(name, raising=False)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            seen.requests.append(self.headers)
            status, headers, body = script.pop(0)
            self.send_response_only(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    def fetch(url, *responses):
        script.extend(responses)
        http_download.download(url, tmp_path / "file", certificates=None, attempts=3, timeout_s=60)
        return (tmp_path / "file").read_bytes()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,)).start()
        seen.fetch, seen.port, seen.url = fetch, listener.server_port, f"http://127.0.0.1:{listener.server_port}/f"
        yield seen
        listener.shutdown()


def half(**headers):
    return 200, {"Content-Length": "4", **headers}, b"aa"


def test_an_unchanged_file_is_resumed(server):
    rest = (206, {"ETag": '"1"', "Content-Range": "bytes 2-3/4"}, b"zz")
    assert server.fetch(server.url, half(ETag='"1"'), rest) == b"aazz"
    assert (server.requests[1]["Range"], server.requests[1]["If-Range"]) == ("bytes=2-", '"1"')


@pytest.mark.parametrize(("tag", "span"), [('"2"', "2-3"), ('"1"', "1-2")])
def test_a_part_that_does_not_fit_restarts_the_download(server, tag, span):
    wrong = (206, {"ETag": tag, "Content-Range": f"bytes {span}/4"}, b"bb")
    assert server.fetch(server.url, half(ETag='"1"'), wrong, (200, {}, b"bbbb")) == b"bbbb"


@pytest.mark.parametrize("headers", [{}, {"ETag": 'W/"1"'}])
def test_nothing_is_resumed_without_a_strong_validator(server, headers):
    assert server.fetch(server.url, half(**headers), (200, {}, b"bbbb")) == b"bbbb"
    assert "Range" not in server.requests[1]


def test_retry_after_is_obeyed_up_to_a_limit(server):
    dated = {"Date": "Mon, 01 Jan 2024 00:00:00 GMT", "Retry-After": "Mon, 01 Jan 2024 00:00:40 GMT"}
    assert server.fetch(server.url, (429, {"Retry-After": "7"}, b""), (503, dated, b""), (200, {}, b"x")) == b"x"
    assert server.delays == [0, 7, 40]
    with pytest.raises(PreparationError, match="retry in 3600 s"):
        server.fetch(server.url, (429, {"Retry-After": "3600"}, b""))


def test_credentials_are_sent_to_their_server_only(server):
    redirects = [(302, {"Location": to}, b"") for to in ("/g", f"http://localhost:{server.port}/h")]
    assert server.fetch(server.url.replace("//", "//me:p%40ss@"), *redirects, (200, {}, b"x")) == b"x"
    assert [request["Authorization"] for request in server.requests] == ["Basic bWU6cEBzcw=="] * 2 + [None]


@pytest.mark.parametrize("name", ["http_proxy", "HTTP_PROXY", "ALL_PROXY"])
def test_a_proxy_is_used_in_any_spelling(server, monkeypatch, name):
    monkeypatch.setenv(name, f"127.0.0.1:{server.port}")
    assert server.fetch("http://example.invalid/f", (200, {}, b"x")) == b"x"
