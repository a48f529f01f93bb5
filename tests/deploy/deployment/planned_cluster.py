"""The real scheduler on simulated nodes, behind the API routes that `manor` changes a project with."""

import copy

import msgspec

from manor.deploy.client.snapshot import ClusterView
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.http.client import Refused
from manor.image_delivery.releases import Releases, encode_release
from manor.model.delivery_errors import NameTaken
from manor.model.responses import NodeInfo, NodeOffer
from manor.model.schedule_parts import Schedule
from tests.deploy.client.responses import release_base
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, running, simulate


class PlannedCluster:
    """An API client for the project `shop`. Each action or release is played to its end before the call returns."""

    def __init__(self, directory, *, is_written, is_database):
        self.changes = []  # the actions and releases that it has received
        self.has_overlapped = False  # old and new instances have run at the same time
        self.is_crashing = False
        self.broken_image = None
        self.broken_state = "failed"
        self.idle_nodes = []
        self.dead_nodes = []
        self.other_roles = {}
        self.receivers = []
        self._is_written = is_written
        self._is_database = is_database
        self._releases = Releases(directory)
        self._volumes = set()
        self._play = simulate("schema: 1\nroles: {}", "nodes: {node1: {capacity: {memory: 1Gi}}}")
        edit_input(self._play, self._report_volumes)
        after(self._play, 1)

    def _report_volumes(self, document):
        report = document["nodes"]["node1"]["report"]
        releases = self._play.runtime.get("shop", {}).values()
        by_image = {daemon["image"]: daemon for release in releases for daemon in release["daemons"].values()}
        for instance in report["instances"].values():
            daemon = by_image[instance["image"]]
            self._volumes.update(daemon.get("named_volumes", ()))
            if instance["image"] == self.broken_image:
                instance.update(state=self.broken_state, error="exit status 1")
            if self._is_written:
                self._volumes.update(daemon.get("shipped_volumes", ()))
            if self._is_database:
                instance["database"] = daemon["named_volumes"][0]
        for sandbox in report["sandboxes"].values():
            sandbox["volumes"] = sorted(self._volumes)
        self._report = report

    def _settle(self):
        for _ in self._play.rounds(1):
            entries = {name.rpartition(".")[0] for _, name in running(self._play)}
            self.has_overlapped |= len(entries) > 1

    def view(self):
        report = copy.deepcopy(self._report)
        if self.is_crashing and self.changes:
            for instance in report["instances"].values():
                instance.update(state="failed", error="exit status 3")
        nodes = msgspec.convert({"node1": {"state": "alive", "report": report}}, dict[str, NodeInfo])
        return ClusterView(Schedule(self._play.schedule), nodes | dict.fromkeys(self.idle_nodes, NodeInfo()))

    def get(self, path, into=object):
        view = self.view()
        responses = {
            "/v1/status": {"leader": {"hostname": "node1"}},
            "/v1/schedule": {"data": view.schedule.document},
            "/v1/nodes": view.nodes,
            "/v1/roles": view.projects | self.other_roles,
            "/v1/instances": view.instances,
            "/v1/placement": {
                host: NodeOffer(reported=True, labels={}, capacity={"memory": 2**30}, is_dead=host != "node1")
                for host in ("node1", *self.dead_nodes)
            },
            "/v1/problems": {"at": 0, "problems": []},
            "/cantal/v1/alerts/receivers": {"receivers": self.receivers},
            "/v1/logs/shipped/shop": [],
            "/v1/releases/shop": {},
            "/v1/default-sandbox": DefaultSandbox(roles_from_releases=True, own_sandboxes=["shop"]),
        }
        for version, release in self._play.runtime.get("shop", {}).items():
            responses[f"/v1/delivery/base/shop/{version}"] = release_base(release)
        route = path.partition("?")[0]
        if route not in responses:
            raise Refused("not found", 404, {})
        return msgspec.convert(msgspec.to_builtins(responses[route]), into)

    def send(self, _method, path, body, _into):
        assert path.endswith("?compare=1")
        try:
            self._releases.holds("shop", path.removesuffix("?compare=1").rpartition("/")[2], body)
        except NameTaken as error:
            raise Refused(str(error), 409, {}) from error

    def send_action(self, action):
        self.changes.append(action)
        response = answer_to(self._play, **action)
        self._settle()
        return response

    def deliver_all(self, _cluster, _agent, releases, *_, **__):
        for release in releases:
            self.changes.append(release.version)
            self._releases.put("shop", release.version, encode_release(release.metadata))
            self._play.runtime.setdefault("shop", {})[release.version] = release.metadata
        self._settle()
        return releases
