"""A volume is taken from a node that is cut off from the cluster, but still runs."""

import json
import shutil

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.docs.procedures import Computer
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200)]

WITHIN_S = 180
DOCKERFILE = 'FROM scratch\nCOPY busybox /bin/busybox\nRUN ["/bin/busybox", "--install", "-s", "/bin"]\n'
COMPOSE = """\
name: shop
services:
  db:
    build: .
    command: [sh, -c, "while echo row >> /data/rows; do sleep 0.1; done"]
    stop_grace_period: 1s
    volumes: [data:/data]
volumes: { data: }
"""
ROWS = "/var/lib/manor/volumes/shop/data/rows"


def test_the_old_node_writes_again_only_once_the_volume_is_its_own(tmp_path):
    with installed_machines(3) as cluster:
        operator = Computer(cluster, tmp_path, tmp_path / "shop")
        shutil.copy("/bin/busybox", operator.directory)
        (operator.directory / "Dockerfile").write_text(DOCKERFILE)
        (operator.directory / "compose.yaml").write_text(COMPOSE)
        (operator.directory / "saved").mkdir()
        (operator.directory / "saved/rows").write_text("saved\n")
        manor = operator.manor

        def state_of_old():
            listing = json.loads(manor("node", "--json", status=None).stdout or "[]")
            return next((node["state"] for node in listing if node["name"] == old), None)

        def isolate():
            for node in (new, third):
                address = cluster.address(old)
                incoming = f"chain i {{ type filter hook prerouting priority -400; ip saddr {address} drop; }}"
                outgoing = f"chain o {{ type filter hook postrouting priority -400; ip daddr {address} drop; }}"
                cluster.run(node, "nft", f"table ip partition {{\n{incoming}\n{outgoing}\n}}")
            wait_until(
                lambda: state_of_old() == "dead", "the old node's death", within_s=WITHIN_S, tolerate=NODE_ERRORS
            )

        def rejoin():
            for node in (new, third):
                cluster.run(node, "nft", "delete table ip partition")
            wait_until(
                lambda: state_of_old() == "alive", "the old node's return", within_s=WITHIN_S, tolerate=NODE_ERRORS
            )

        def old_rows():
            return cluster.file(old, ROWS).stat().st_size

        def wait_for_old_node_to_write():
            rows = old_rows()
            wait_until(lambda: old_rows() > rows, "a write on the old node", within_s=WITHIN_S, tolerate=NODE_ERRORS)

        def is_refused():
            return "it is fenced" in cluster.file(old, "/run/lithos/status.json").read_text()

        def is_override_refused():
            return f"the copy on {old} is stale" in manor("node", "start-services", old, "--yes", status=None).stderr

        def is_alerted():
            return f"shop/data was written to on {old}" in manor("status", status=None).stdout

        manor("setup", *cluster.names)
        manor("deploy")
        (volume,) = json.loads(manor("volumes", "--json").stdout)
        old = volume["node"]
        new, third = (name for name in cluster.names if name != old)

        isolate()
        for words in (["node", "forget", old, "--yes"], ["volumes", "load", "data", "saved", "--node", new]):
            assert f"{old} has a copy of shop/data" in manor(*words, status=1).stderr
        wait_for_old_node_to_write()

        # A command that is killed after the fence.
        killed = (
            "import manor.cli.data.volumes as v, manor.cli; v.run_load = lambda *_, **__: exit(9); manor.cli.main()"
        )
        operator.run(f"python -c '{killed}' volumes load data saved --node {new} --yes", status=9)
        wait_until(is_refused, "a refused start", within_s=WITHIN_S, tolerate=NODE_ERRORS)
        rejoin()
        wait_for_old_node_to_write()

        isolate()
        assert f"{old}: they are stopped" in manor("volumes", "load", "data", "saved", "--node", new, "--yes").stderr
        rows = old_rows()
        cluster.kill_node(old)
        cluster.start_node(old)
        wait_until(is_override_refused, "the override to fail", within_s=WITHIN_S, tolerate=NODE_ERRORS)
        rejoin()
        assert old_rows() == rows and not is_alerted()

        cluster.run(old, "sh", "-c", f"echo by hand >> {ROWS}")
        wait_until(is_alerted, "the problem", within_s=WITHIN_S, tolerate=NODE_ERRORS)
        manor("volumes", "remove", "data", "--node", old, "--yes")
        wait_until(lambda: not is_alerted(), "the end of the problem", within_s=WITHIN_S, tolerate=NODE_ERRORS)
        manor("volumes", "move", "data", old)
        wait_for_old_node_to_write()
        assert cluster.file(old, ROWS).read_text().startswith("saved\n")
