"""Wherever a volume's files go, the node's users cannot reach a set-id file among them.

`tests/lithos/instance/test_set_id.py` has a container write one, and `tests/data/storage/test_failover.py` covers Ceph.
"""

import os
import shutil

import pytest

from manor.data.backup import restore, take
from manor.data.volume_operations.sources import stage
from manor.host.volumes.disk.volume import Volume
from manor.lithos.instance.data_volumes import ensure_volume
from manor.lithos.validation.results import HostPath
from tests.data.backup.test_node import KEY, configure, make_node
from tests.data.transfer import test_worker
from tests.data.volume_operations.test_volumes import Nodes
from tests.host.volumes import set_id

make_cluster = test_worker.make_cluster
pytestmark = pytest.mark.system


@pytest.fixture(params=[None, (0o755, 0), (0o700, set_id.USER)], ids=["no disk", "new disk", "disk of a user"])
def replace_disk(request):
    """Return a function that leaves a project's directory missing, or as an empty disk that is mounted there."""

    def replace(directory):
        shutil.rmtree(directory, ignore_errors=True)
        if request.param is not None:
            mode, owner = request.param
            directory.mkdir(mode)
            os.chown(directory, owner, owner)

    return replace


def test_an_open_directory_is_noticed(tmp_path):
    (tmp_path / "data").mkdir()
    set_id.plant(tmp_path / "data")
    assert set_id.reachable_copies(tmp_path) == ["data/set-id"]


def test_a_new_volume(tmp_path, replace_disk):
    replace_disk(tmp_path / "shop")
    ensure_volume(HostPath(base=str(tmp_path / "shop"), beneath="data"), None, 0)
    set_id.plant(tmp_path / "shop/data")
    assert set_id.reachable_copies(tmp_path) == []


@pytest.mark.slow
def test_a_move_before_its_service_starts(make_cluster, replace_disk):
    cluster = make_cluster("data")
    cluster.directory.chmod(0o755)
    set_id.plant(cluster.path("n1"))
    replace_disk(cluster.path("n2").parent)
    cluster.submit("n2", source="n1")
    cluster.run()
    assert set_id.copies(cluster.directory / "n2") and set_id.reachable_copies(cluster.directory) == []


def test_a_load_and_what_it_replaces(tmp_path, replace_disk):
    nodes = Nodes(tmp_path)
    (tmp_path / "source").mkdir()
    set_id.plant(tmp_path / "source")
    replace_disk(nodes.data("n2").parent)
    for count in (1, 2):
        stage(nodes, "site/data", "n2", tmp_path / "source")
        assert set_id.reachable_copies(tmp_path / "n2") == []
        Volume(nodes.data("n2")).activate(nodes.id)
        assert len(set_id.copies(tmp_path / "n2")) == count
        assert set_id.reachable_copies(tmp_path / "n2") == []


@pytest.mark.parametrize("replace_disk", [(0o755, 0)], indirect=True)
def test_a_restore_before_the_first_deployment(tmp_path, replace_disk):
    node = make_node(tmp_path)
    configure(node, "old")
    node.restic().run(["init"])
    volume = node.target(KEY).path
    set_id.plant(volume)
    snapshot = take.back_up(node, KEY)
    replace_disk(volume.parent)
    restore.stage(node, snapshot, KEY, "transfer")
    assert set_id.reachable_copies(tmp_path) == []
    Volume(volume).activate("transfer")
    assert set_id.reachable_copies(tmp_path) == []
