import pytest

from tests.data.storage.testbed import open_testbed


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    """Yield the ledger on a replicated volume. Every store has entries, whichever test runs first."""
    with open_testbed(tmp_path_factory.mktemp("user")) as bed:
        bed.enable()
        bed.deploy()
        with bed.traffic.running():
            bed.traffic.wait_for_writes()
        yield bed
