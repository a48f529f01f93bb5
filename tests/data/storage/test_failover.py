"""A volume becomes replicated while it is written to, and then its node loses power."""

import pytest

from manor.host.volumes.attached import attached_path
from tests.data.storage.testbed import open_testbed
from tests.host.volumes import set_id

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.alone("cluster"), pytest.mark.timeout(1500)]


def assert_set_id_file_is_harmless(bed):
    node = bed.holder()
    file = str(attached_path("ledger/files") / set_id.NAME)
    script = 'stat -c %a "$0"; findmnt -no OPTIONS -T "$0"; runuser -u nobody -- test -x "$0"; echo $?'
    mode, options, status = bed.cluster.run(node, "sh", "-c", script, file).split()
    assert (mode, status) == ("6755", "1")
    assert "nosuid" in options.split(",")


def test_a_service_survives_its_node_with_every_acknowledged_write(tmp_path):
    with open_testbed(tmp_path) as bed:
        assert "run `manor storage enable` first" in bed.deploy(status=1)
        bed.deploy(None)
        volumes = [bed.cluster.file(node, "/var/lib/manor/volumes/ledger/files") for node in bed.cluster.names]
        set_id.plant(next(volume for volume in volumes if volume.exists()))
        bed.enable()
        with bed.traffic.running():
            bed.check()
            assert "ledger/files is replicated (256.0 MiB)" in bed.deploy()
            bed.wait_until_healthy()
            bed.check()
            first = bed.holder()
            assert list(bed.cluster.file(first, "/var/lib/manor/volumes/ledger/.replaced").glob("files.*/ledger.db"))
            assert set_id.reachable_copies(bed.cluster.file(first, "/var/lib/manor/volumes")) == []
            assert_set_id_file_is_harmless(bed)

            bed.cluster.kill_node(first)
            bed.check()
            assert bed.holder() != first
            assert_set_id_file_is_harmless(bed)
            bed.wait_for_problem("storage_degraded", nodes=[first])
