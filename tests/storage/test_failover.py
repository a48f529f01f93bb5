"""A volume becomes replicated while it is written to, and then its node loses power."""

import pytest

from tests.storage.testbed import open_testbed

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.alone("cluster"), pytest.mark.timeout(1500)]


def test_a_service_survives_its_node_with_every_acknowledged_write(tmp_path):
    with open_testbed(tmp_path) as bed:
        assert "run `manor storage enable` first" in bed.deploy(status=1)
        bed.deploy(None)
        bed.enable()
        with bed.traffic.running():
            bed.check()
            assert "ledger/files is replicated (256 MiB)" in bed.deploy()
            bed.wait_until_healthy()
            bed.check()
            first = bed.holder()
            assert list(bed.cluster.file(first, "/var/lib/manor/volumes/ledger/.replaced").glob("files.*/ledger.db"))

            bed.cluster.kill_node(first)
            bed.check()
            assert bed.holder() != first
            bed.wait_for_problem("storage_degraded", nodes=[first])
