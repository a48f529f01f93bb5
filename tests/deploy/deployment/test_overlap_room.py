"""A service is updated although no node has room for an extra instance, with the real scheduler on a simulated node."""

import pytest

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.execute import upload
from manor.deploy.deployment.session import CallbackDisplay, Session
from manor.deploy.provision.clusters import Cluster, ClusterFile
from tests.deploy.compose.unbuilt_release import unbuilt_release
from tests.deploy.deployment.built_project import deploy_built
from tests.deploy.deployment.planned_cluster import PlannedCluster

ONE_PER_NODE = "placement: {max_replicas_per_node: 1}"
WARNING = "warning: shop/web is updated stop-first, because no node has room for an extra instance"


@pytest.mark.parametrize(
    ("options", "overlaps", "is_warned"),
    [
        (f"deploy: {{{ONE_PER_NODE}}}", False, True),
        (f"deploy: {{{ONE_PER_NODE}, update_config: {{order: start-first}}}}", False, True),
        ("deploy: {replicas: 2, placement: {max_replicas_per_node: 2}}", True, True),  # replaced in turn
        ("mem_reservation: 600m", False, True),
        ("mem_reservation: 500m", True, False),
        ("mem_reservation: 600m, volumes: ['data:/data']", False, False),
        ("deploy: {placement: {max_replicas_per_node: 2}}", True, False),
    ],
)
@pytest.mark.parametrize("dead_nodes", [[], ["node2"]], ids=["alone", "beside-a-dead-node"])
def test_an_update_needs_no_spare_room(tmp_path, monkeypatch, options, overlaps, is_warned, dead_nodes):
    cluster = PlannedCluster(tmp_path / "runtime", is_written=False, is_database=False)
    cluster.dead_nodes = dead_nodes
    monkeypatch.setattr(upload, "deliver_all", cluster.deliver_all)
    text = f"services: {{web: {{image: app, expose: [80], {options}}}}}\nvolumes: {{data: }}"
    for image in ("v1", "v2"):
        lines = []
        session = Session(Connection(cluster), CallbackDisplay(lines.append), Cluster("live", tmp_path, ClusterFile()))
        deploy_built(session, unbuilt_release(tmp_path, text, image), no_follow=True)
        assert any(line.startswith(WARNING) for line in lines) == is_warned
    view = cluster.view()
    assert view.projects["shop"].update is None
    assert {instance.image for instance in view.nodes["node1"].report.instances.values()} == {"web.v2"}
    assert cluster.has_overlapped == overlaps
