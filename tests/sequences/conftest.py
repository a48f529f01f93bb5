import os
from pathlib import Path

import pytest

from manor.host.kernel.files import remove_tree
from tests.cli.demo.snapshot import installed_tree
from tests.sequences.run import Run
from tests.sequences.testbed import open_testbed


@pytest.fixture
def run():
    directory = Path(f"/var/lib/manor-test-sequences-{os.getpid()}")  # short enough for ssh's control sockets
    try:
        with open_testbed(directory, base=installed_tree) as bed:
            run = Run(bed)
            yield run
            for session in run.sessions.values():
                session.close()
            print(bed.timeline.path.read_text())
    finally:
        remove_tree(directory)
