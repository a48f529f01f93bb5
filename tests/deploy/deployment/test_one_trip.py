"""A small release reaches three real daemons and starts in one round trip, or has no effect beyond its failure."""

import contextlib

import pytest
from msgspec.structs import replace

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.execute import upload
from manor.deploy.deployment.execute.one_trip import start_in_one_trip
from manor.deploy.deployment.execute.publish_release import publish_release
from manor.deploy.deployment.queries import fetch_role
from manor.deploy.deployment.read_ahead import read_projects_ahead
from manor.deploy.deployment.session import Session
from manor.deploy.provision import clusters
from manor.http.client import Call, Client
from manor.http.pipelining import STOP_ON_FAILURE
from manor.http.trust.keys import generate_key
from manor.image_delivery.manifest import build
from manor.image_delivery.progress import LinesDisplay
from manor.model.overtaking import Checked
from tests.deploy.compose.unbuilt_release import release_with
from tests.image_delivery.test_restarts import settle
from tests.verwalter.cluster import Cluster, with_sandbox
from tests.waiting import wait_until

pytestmark = pytest.mark.system


class Site:
    """The role `site`, which has no instances, so an update ends at once. `trips` has the client's round trips."""

    def __init__(self, cluster):
        self.cluster, self.trips, self._number = cluster, [], 10
        trips = self.trips

        class Counting(Client):
            def _exchanging(self, path):
                trips.append(path)
                return super()._exchanging(path)

        self.agent = Counting(f"{cluster.address[settle(cluster)[1]]}:{cluster.port}")
        first = self.build()
        transport = upload.upload_channel_of(self.saved, self.agent)[1]
        upload.push(upload.push_options(first, first.image_name, first.image, transport), self.agent, LinesDisplay())
        publish_release(self.agent, first, LinesDisplay(), renumber=False)
        wait_until(lambda: self.version == first.version)

    saved = clusters.Cluster.of_host("unused")

    @property
    def version(self):
        return fetch_role(self.agent, "site").destination

    def build(self, size=10):
        self._number += 1
        image = self.cluster.directory / f"image{self._number}"
        image.mkdir()
        (image / "code").write_bytes(bytes([self._number]) * size)
        role = {"daemons": {"web": {"instances": 0}}}
        document = {"daemons": {"web": {"image": image.name, "config": "/web.yaml"}}, "role": role}
        return release_with(document, image, image.name, name="site", version=f"v{self._number}")

    def start(self, release):
        session = Session(Connection(self.agent), LinesDisplay(), self.saved)
        wait_until(lambda: fetch_role(self.agent, "site").update is None)
        read_projects_ahead(session.connection, ["site"])
        self.trips.clear()
        return start_in_one_trip(session, release, ())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("trip")
    (directory / "cluster.key").touch(mode=0o600)
    (directory / "cluster.key").write_text(generate_key())
    with contextlib.closing(Cluster(directory, ("alpha", "beta", "gamma"))) as cluster:
        cluster.settings += "roles-from-releases: true\n"
        with_sandbox(cluster)
        for name in cluster.names:
            cluster.write(name, "scheduler/v1/roles.yaml", "schema: 1\nroles: {}\n")
        cluster.start()
        yield Site(cluster)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr("manor.deploy.client.connection.MAX_AGE_S", 600)


@pytest.mark.parametrize(("size", "trips"), [(10, 1), (1 << 20, 2), (3 << 20, None)])
def test_every_node_has_the_image_before_the_update_starts(site, size, trips):
    def attempt():
        release = site.build(size)
        return site.start(release) and release

    release = wait_until(attempt)  # a busy node may take too long for this way
    assert trips is None or len(site.trips) == trips
    for name in site.cluster.names:
        assert build(site.cluster.directory / name / "images" / release.image_name) == build(release.image)
    wait_until(lambda: site.version == release.version)


def test_a_version_name_that_is_taken_does_not_start_the_other_release(site):
    running, other = site.version, site.build()
    publish_release(site.agent, other, LinesDisplay(), renumber=False)
    assert not site.start(site.build().with_version(other.version))
    assert site.version == running


def test_a_release_that_was_checked_against_another_does_not_start(site):
    running = site.version
    assert not site.start(replace(site.build(), replaces=Checked(["v0"])))
    assert site.version == running


def test_requests_after_a_failure_are_dropped_only_on_demand(site):
    calls = [Call("GET", path) for path in ("/v1/status", "/v1/missing", "/v1/roles")]
    assert [answer.status for answer in site.agent.ask_all(calls)] == [200, 404, 200]
    assert [answer.status for answer in site.agent.ask_all(calls, {STOP_ON_FAILURE: "1"})] == [200, 404]
