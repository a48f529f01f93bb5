"""`manor deploy` of a Compose project (Django, a worker, PostgreSQL) to three nodes that share this machine.

The base images are small stand-ins on disk and the CA is pebble, so downloads and a public CA's delay are not included.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from benchmarks.measure import Row, Size, in_turn, seconds
from tests.compose.deployment import bare_nodes, django_project, set_version


def run(size: Size) -> Iterable[Row]:
    count, runs = (3, 9) if size is Size.FULL else (1, 1)
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as place, bare_nodes(Path(place), count) as user:
        project = django_project(Path(place))
        deploy = partial(user.manor, project, "deploy")
        setup_s, deploy_s, https_s = map(seconds, (user.set_up, deploy, partial(user.wait_for_version, 1)))
        note = f"setup {setup_s:.0f} s, deploy {deploy_s:.0f} s, certificate {https_s:.0f} s more"
        yield Row(f"from {count} bare nodes to HTTPS on each", setup_s + deploy_s + https_s, "s", note=note)
        yield Row("a deployment without a change", in_turn(runs, partial(seconds, deploy))[0], "s", note="goal: 1 s")
        (project / "at-once.yaml").write_text("services: {web: {deploy: {update_config: {parallelism: 0}}}}")
        ways = [("rolling", ()), ("all instances at once", ("-f", "compose.yaml", "-f", "at-once.yaml"))]
        with user.load() as (pages, errors):
            for version, (way, options) in enumerate(ways[:runs], start=2):
                set_version(project, version)
                change_s = seconds(partial(deploy, *options)) + seconds(partial(user.wait_for_version, version))
                yield Row(f"a one-line change with its build, {way}", change_s, "s", note="goal: 20 s")
        yield Row("failed meanwhile", len(errors), "requests", note=f"of {len(pages) + len(errors)}", at_most=0)
