"""For how long a release serves that fails half of 20 requests a second: from its first response to its last."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from pathlib import Path

from benchmarks.measure import Row, Size
from tests.deploy.compose.bad_releases import deploy_good_release, fail_half_of_the_requests
from tests.deploy.compose.deployment import bare_nodes

IN_SERVICE_S_MAX = 80  # of which the rule waits 60


def run(size: Size) -> Iterable[Row]:
    nodes, runs = (2, 3) if size is Size.FULL else (1, 1)
    with (
        tempfile.TemporaryDirectory(prefix="manor-bench-") as place,
        bare_nodes(Path(place), nodes) as user,
    ):
        user.set_up()
        project = deploy_good_release(user, Path(place), "flaky")
        times = [fail_half_of_the_requests(user, project)[1] for _ in range(runs)]
    note = f"the longest of {', '.join(f'{seconds:.1f}' for seconds in times)}"
    yield Row(
        "a release that fails half of its requests serves for", max(times), "s", note=note, at_most=IN_SERVICE_S_MAX
    )
