"""A copy of examples/orders to deploy, and customers who use it. Shared by the tests and the benchmark."""

import contextlib
import http.client
import itertools
import json
import random
import re
import shutil
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from tests.deploy.compose.applications.images import ORDERS

PORT = 8000
TIMEOUT_S = 60
ATTACHMENT_BYTES = 100_000
_BOUNDARY = "end-of-this-form-field"
_HEALTH_TEST = json.dumps(["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://localhost:8000/')"])
_EVENTS_VIEW = """
import time

from django.http import StreamingHttpResponse


def events(request):
    def ticks():
        while True:
            yield "data: tick\\n\\n"
            time.sleep(1)

    return StreamingHttpResponse(ticks(), content_type="text/event-stream", headers={"X-Accel-Buffering": "no"})


"""


def checkout(directory):
    project = shutil.copytree(ORDERS, directory, dirs_exist_ok=True)
    (project / ".env").write_text("SECRET_KEY=not-a-secret\nDB_PASSWORD=nor-is-this\n")
    return project


def set_version(project, number):
    """Change one line of the code."""
    settings = project / "orders/settings.py"
    settings.write_text(re.sub(r"VERSION = \d+", f"VERSION = {number}", settings.read_text()))


@contextlib.contextmanager
def edited(file, old, new):
    original = file.read_text()
    assert old in original
    file.write_text(original.replace(old, new, 1))
    yield
    file.write_text(original)


@contextlib.contextmanager
def crashing(project, *, before_listening=False, module="a_missing_module"):
    """Make `web` crash at its start. gunicorn opens its port before it loads the code, unless it is told to preload."""
    with (
        edited(project / "orders/wsgi.py", "from django", f"import {module}\nfrom django"),
        edited(project / "compose.yaml", "gunicorn ", "gunicorn --preload " if before_listening else "gunicorn "),
    ):
        yield


def with_events(project):
    """Add `/events`, a stream of server-sent events without an end."""
    return edited(
        project / "orders/urls.py", "urlpatterns = [", _EVENTS_VIEW + 'urlpatterns = [path("events", events), '
    )


def with_health_check(project):
    """Give `web` a health check with Docker's default times."""
    return edited(
        project / "compose.yaml", "    expose:\n", f"    healthcheck:\n      test: {_HEALTH_TEST}\n    expose:\n"
    )


def on_port_80(project):
    """Publish the site where the ingress reads its requests, and so sees its errors."""
    return edited(project / "compose.yaml", f'"{PORT}:80"', '"80:80"')


def with_automatic_rollback(project):
    return edited(project / "compose.yaml", "name: orders\n", "name: orders\nx-manor: {update: {watch: auto}}\n")


def failing_to_list(project):
    """Make the list of orders respond with status 500. So does the health check, if there is one."""
    return edited(project / "orders/views.py", 'order_by("-id")', 'order_by("-missing")')


def attachment_of(item):
    return random.Random(item).randbytes(ATTACHMENT_BYTES)


@dataclass(frozen=True)
class Site:
    """The project at one address. Each request has its own connection, and is never repeated."""

    address: str
    port: int = PORT
    host: str = "localhost"

    def request(self, path, form=None):
        """Return the response's body. Raises OSError unless its status is 200."""
        headers = {"Host": self.host}
        if form:
            headers["Content-Type"] = f"multipart/form-data; boundary={_BOUNDARY}"
        with contextlib.closing(http.client.HTTPConnection(self.address, self.port, timeout=TIMEOUT_S)) as connection:
            try:
                connection.request("POST" if form else "GET", path, form, headers)
                response = connection.getresponse()
                body = response.read()
            except http.client.HTTPException as error:
                raise OSError(repr(error)) from error
        if response.status != 200:
            raise OSError(f"HTTP status {response.status}")
        return body

    def version(self):
        return json.loads(self.request("/"))["version"]

    def orders(self):
        return json.loads(self.request("/?all"))["orders"]

    def order(self, item, *, with_attachment=False):
        form = _form_field('name="item"', item.encode())
        if with_attachment:
            form += _form_field(f'name="attachment"; filename="{item}"', attachment_of(item))
        self.request("/", form + f"--{_BOUNDARY}--\r\n".encode())


def _form_field(parameters, content):
    return f"--{_BOUNDARY}\r\nContent-Disposition: form-data; {parameters}\r\n\r\n".encode() + content + b"\r\n"


@dataclass
class Request:
    site: Site
    due: float  # on the monotonic clock
    item: str | None  # None for a GET
    has_attachment: bool
    wait_s: float = 0.0  # since it was due
    error: OSError | None = None

    def send(self):
        try:
            if self.item:
                self.site.order(self.item, with_attachment=self.has_attachment)
            else:
                self.site.version()
        except OSError as error:
            self.error = error
        self.wait_s = time.monotonic() - self.due


@contextlib.contextmanager
def traffic(sites, label, per_second, customers=None):
    """Send requests to the sites in turn, at a fixed rate however slow the responses are (an open loop).

    A number of `customers` limits the requests that wait at once, so that a starved machine builds up no backlog.
    Of five requests, three list the orders, one places an order, and one places an order with an attachment.
    `label` makes the items unique. Yields the list of requests, which all have their result after the block.
    """
    requests = []
    done = threading.Event()

    def schedule():
        started = time.monotonic()
        sent = []
        for number, site in enumerate(itertools.cycle(sites)):
            due = started + number / per_second
            if done.wait(due - time.monotonic()):
                break
            if customers and sum(not future.done() for future in sent) >= customers:
                continue
            item = f"{label}-{number}" if number % 5 in (0, 2) else None
            requests.append(Request(site, due, item, has_attachment=number % 5 == 0))
            sent.append(pool.submit(requests[-1].send))
        for future in sent:
            future.result()

    with ThreadPoolExecutor(per_second * TIMEOUT_S) as pool:
        scheduler = pool.submit(schedule)
        try:
            yield requests
        finally:
            done.set()
            scheduler.result()


@contextlib.contextmanager
def subscriber(site):
    """Keep `/events` open, reconnecting as a browser does. Yields the growing list of each connection's events."""
    connections = []
    done = threading.Event()

    def read_events():
        with contextlib.closing(http.client.HTTPConnection(site.address, site.port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", "/events", headers={"Host": site.host})
            response = connection.getresponse()
            if response.status != 200:
                return
            connections.append([])
            while not done.is_set() and (line := response.readline()):
                connections[-1].append(line)

    def subscribe():
        while not done.wait(1):
            with contextlib.suppress(OSError, http.client.HTTPException):
                read_events()

    with ThreadPoolExecutor(1) as pool:
        subscription = pool.submit(subscribe)
        try:
            yield connections
        finally:
            done.set()
            subscription.result()


def handled_twice(site):
    """Return the items with more than one row in the database."""
    rows = Counter(order["item"] for order in site.orders())
    return [item for item, count in rows.items() if count > 1]


def lost(site, requests):
    """Return the confirmed items that have no row, or whose attachment is not served as it was sent."""
    attachments = {order["item"]: order["attachment"] for order in site.orders()}

    def is_stored(request):
        if request.item not in attachments:
            return False
        if not request.has_attachment:
            return True
        with contextlib.suppress(OSError):
            return site.request(f"/media/{attachments[request.item]}") == attachment_of(request.item)
        return False

    return [request.item for request in requests if request.item and not request.error and not is_stored(request)]
