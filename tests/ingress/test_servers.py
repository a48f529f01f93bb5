"""No request fails between the real nginx and the usual servers, however they treat their connections."""

import contextlib
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from manor.model.ingress.routes import parse_domain
from tests.ingress.nginx import Ingress
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow]

# Each responds with the request's body. uWSGI closes a connection without notice, once the work after a response ends.
FILES = {
    "wsgi_site.py": """
import time
class Response(list):
    def close(self):
        time.sleep(0.01)
def application(environment, start):
    if environment["PATH_INFO"] == "/refuse":
        start("413 Too Large", [("Content-Length", "2")])
        return [b"no"]
    body = b"got " + environment["wsgi.input"].read(int(environment.get("CONTENT_LENGTH") or 0))
    start("200 OK", [("Content-Length", str(len(body)))])
    return Response([body])
""",
    "asgi_site.py": """
async def app(scope, receive, send):
    body, message = b"got ", {"more_body": True}
    while message.get("more_body"):
        message = await receive()
        body += message["body"]
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})
""",
    "site.js": """
const server = require("http").createServer(async (request, response) => {
  if (request.url === "/refuse") return response.writeHead(413).end("no");
  let body = "got ";
  for await (const part of request) body += part;
  response.end(body, () => setTimeout(() => request.socket.destroy(), 5));
});
server.listen(8000, "127.0.0.2");
""",
    "config.ru": 'run ->(env) { [200, {}, ["got " + env["rack.input"].read]] }',
    "index.php": '<?php echo "got " . file_get_contents("php://input");',
}
SERVERS = {
    "uWSGI": "uwsgi-core --plugin python3 --http-socket 127.0.0.2:8000 --wsgi-file wsgi_site.py -M -p 4 --die-on-term",
    "gunicorn": "gunicorn -b 127.0.0.2:8000 --threads 4 --workers 2 wsgi_site",
    "gunicorn's sync worker": "gunicorn -b 127.0.0.2:8000 --workers 2 wsgi_site",
    "uvicorn": "/usr/bin/python3 -m uvicorn --host 127.0.0.2 --lifespan off --timeout-keep-alive 0 asgi_site:app",
    "Node": "node site.js",
    "Puma": "puma -b tcp://127.0.0.2:8000",
    "PHP": "php -S 127.0.0.2:8000",
}


@contextlib.contextmanager
def ingress_before(server, directory):
    for name, text in FILES.items():
        (directory / name).write_text(text)
    with Ingress() as ingress:
        ingress.spawn(*SERVERS[server].split(), cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        ingress.serve([parse_domain("shop.test:8000", "shop/web")])
        wait_until(lambda: ingress.request("shop.test") == (200, "got "), server)
        yield ingress


@pytest.mark.parametrize("server", SERVERS)
def test_posts_among_gets_all_succeed(tmp_path, server):
    large = "a" * 100_000
    with ingress_before(server, tmp_path) as ingress, ThreadPoolExecutor(4) as clients:
        bodies = ["", "a=1", "a=1", large] * 300
        results = Counter(clients.map(lambda body: ingress.request("shop.test", body=body or None), bodies))
    assert results == {(200, "got "): 300, (200, "got a=1"): 600, (200, f"got {large}"): 300}


@pytest.mark.parametrize("server", ["uWSGI", "gunicorn", "gunicorn's sync worker", "Node"])
def test_a_refusal_of_an_unread_body_reaches_the_client(tmp_path, server):
    bodies = [bytes(size) for size in (2_000, 9_999, 20_000, 5_000_000)] * 40
    with ingress_before(server, tmp_path) as ingress:
        results = Counter((len(body), ingress.request("shop.test", "/refuse", body=body)) for body in bodies)
    assert results == {(len(body), (413, "no")): 40 for body in bodies}
