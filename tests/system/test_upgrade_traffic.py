"""A cluster of the last release is upgraded, and downgraded again, under requests, name lookups and a WAL stream."""

import contextlib
import http.client
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from manor.deploy.packaging.sources import package_version
from tests.deploy.compose.deployment import Deployer
from tests.restores import gaps
from tests.restores.clients import now_ms
from tests.restores.plan import Moment
from tests.restores.site import DATA, open_site
from tests.restores.trial import Trial
from tests.system import releases
from tests.vagga.oci_images import busybox_layer, write_layout

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(2400)]

SEED = 1
PORT = 8080
# Each request looks up the name of another service, and responds with what that service sent.
RELAY = f"""\
name: relay
services:
  front:
    image: oci:image
    command: [busybox, httpd, -f, -p, "80", -h, /www]
    ports: ["{PORT}:80"]
    deploy: {{mode: global}}
    volumes: ["./www:/www:ro"]
  back:
    image: oci:image
    command: [busybox, httpd, -f, -p, "80", -h, /www]
    expose: ["80"]
    volumes: ["./www:/www:ro"]
"""
SCRIPT = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\nbusybox wget -qO- http://back/word 2>&1\n"


def write_relay(directory):
    write_layout(directory / "image", [busybox_layer()], Env=["PATH=/bin"])
    (directory / "compose.yaml").write_text(RELAY)
    (directory / "www/cgi-bin").mkdir(parents=True)
    (directory / "www/word").write_text("relayed")
    (directory / "www/cgi-bin/relay").write_text(SCRIPT)
    (directory / "www/cgi-bin/relay").chmod(0o755)
    return directory / "compose.yaml"


def fetch(address):
    with contextlib.closing(http.client.HTTPConnection("relay.test")) as connection:
        try:
            connection.sock = socket.create_connection((address, PORT), 60)
            connection.request("GET", "/cgi-bin/relay")
            return connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException) as error:
            return repr(error)


@contextlib.contextmanager
def no_failure(site):
    """Require that every request to any node succeeds, and that the site's clients keep their connections."""
    done, pages = threading.Event(), []
    failures = [len(client.failures) for client in site.clients]

    def request():
        while not done.wait(0.1):
            pages.extend(fetch(site.cluster.address(node)) for node in site.cluster.names)

    with ThreadPoolExecutor(1) as pool:
        requests = pool.submit(request)
        try:
            yield
            site.await_writes()
        finally:
            done.set()
        requests.result()
    print(f"{len(pages)} requests")
    assert set(pages) == {"relayed"}
    assert [client.failures[count:] for client, count in zip(site.clients, failures, strict=True)] == [[], []]


def test_nothing_fails_in_an_upgrade_from_the_last_release_or_in_the_way_back(tmp_path):
    old_manor = releases.check_out(releases.LAST) / ".venv/bin/manor"
    with open_site(tmp_path, 2, SEED, old_manor) as site:

        def versions():
            return {site.cluster.run(node, "dpkg-query", "-Wf${Version}", "manor") for node in site.cluster.names}

        site.manor("deploy", "-f", write_relay(tmp_path / "relay"))
        trial, old_versions = Trial(site, SEED), versions()

        site.use(Deployer.program)
        began = now_ms()
        with no_failure(site):
            site.manor("setup")
        ended = now_ms()
        assert versions() == {package_version()}

        site.catch_up()
        spans = site.spans()
        moments = range(began, ended, 100)
        assert [at for at in moments if gaps.cause_of_gap(at, spans, [], [DATA]) != gaps.COVERED] == []
        middle = (began + ended) // 2
        trial.restore(Moment(middle, middle))
        assert (trial.wrong, trial.restores) == ([], 1)

        site.use(old_manor)
        with no_failure(site):
            site.manor("setup", "--allow-downgrade")
        assert versions() == old_versions
        site.manor("restart", "db")
        site.await_writes()
        assert [client.losses for client in site.clients] == [[], []]
