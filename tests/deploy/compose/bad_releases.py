"""Projects whose releases start well and fail later, for real nodes. Shared by a test and a benchmark."""

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from manor.http.client import Client, ClientError
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

RATE = 20
PAGE = """#!/bin/sh
[ "$BAD" = yes ] && [ $((QUERY_STRING % 2)) = 1 ] && printf 'Status: 500 Internal Server Error\\r\\n'
printf 'Content-Type: text/plain\\r\\n\\r\\nbad: %s' "$BAD"
"""
SERVICES = {
    "flaky": """
    command: busybox httpd -f -p 8000 -h /www
    volumes: ["./www:/www:ro"]
    ports: ["80:8000"]
    deploy: {replicas: 2}
""",
    "crashing": """
    command: [sh, -c, '[ $$BAD = no ] && exec busybox sleep 9999; busybox sleep 7; exit 1']
    restart: unless-stopped
""",
}


def deploy_good_release(user, directory, name):
    """Returns the project, whose next release is a bad one."""
    project = directory / name
    page = project / "www/cgi-bin/index.cgi"
    page.parent.mkdir(parents=True)
    page.write_text(PAGE)
    page.chmod(0o755)
    write_layout(project / "busybox", [busybox_layer()], Cmd=["sh"])
    common = "services:\n  app:\n    image: oci:busybox\n    init: true\n    environment: {BAD: '${BAD:-no}'}"
    (project / "compose.yaml").write_text(common + SERVICES[name])
    user.manor(project, "deploy", "--version", "v1")
    (project / ".env").write_text("BAD=yes\n")
    return project


def fail_half_of_the_requests(user, project):
    """Deploy `flaky` under load. Returns the command's error, and for how many seconds the bad release responded."""
    with _load(user.cluster.address(user.cluster.names[0])) as responses:

        def is_good(count):
            return [body for _, body in responses[-count:]] == [b"bad: no"] * count

        wait_until(lambda: is_good(8 * RATE), "the good release", within_s=180, tolerate=NODE_ERRORS)
        error = user.manor(project, "deploy", "--wait-for-verdict", status=1)
        awaited = f"the good release again, after: {error}"
        wait_until(lambda: is_good(3 * RATE), awaited, within_s=180, tolerate=NODE_ERRORS)
    times = [at for at, body in responses if body == b"bad: yes"]
    return error, max(times) - min(times)


@contextlib.contextmanager
def _load(address):
    responses, done = [], threading.Event()

    def request():
        began = time.monotonic()
        for number in itertools.count():
            if done.wait(began + number / RATE - time.monotonic()):
                return
            with contextlib.suppress(ClientError):
                response = Client(f"http://{address}:80").ask("GET", f"/?{number}")
                responses.append((time.monotonic(), response.body))

    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(request)
        try:
            yield responses
        finally:
            done.set()
        client.result()
