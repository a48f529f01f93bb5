"""The files of examples/podman work on real nodes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from manor.cli.demo.cluster import Cluster
from manor.deploy.provision.packages import fetch_dependencies
from tests.cli.demo.snapshot import installed_machines
from tests.waiting import NODE_ERRORS, wait_until

ROOT = Path(__file__).parents[2]
CONTROL = """Package: needs
Version: 1
Architecture: all
Maintainer: nobody <nobody@example.com>
Description: what a test needs on a machine
Depends: podman, runc, busybox-static
"""
# Stands for what a registry would give. crun refuses machines with both versions of control groups.
IMPORT = """
mkdir -p /etc/containers
printf '[engine]\\nruntime = "runc"\\n' > /etc/containers/containers.conf
mkdir -p /var/tmp/image/bin && cp /bin/busybox /var/tmp/image/bin
tar -C /var/tmp/image -cf /var/tmp/image.tar .
for version in 1.26 1.27; do
    podman import -q -c 'CMD ["/bin/busybox", "sleep", "3600"]' /var/tmp/image.tar docker.io/library/nginx:$version
done
"""


def install_podman(cluster: Cluster, directory: Path) -> None:
    (directory / "needs/DEBIAN").mkdir(parents=True)
    (directory / "needs/DEBIAN/control").write_text(CONTROL)
    subprocess.run(["dpkg-deb", "--build", "needs", "needs.deb"], cwd=directory, check=True, capture_output=True)
    status = cluster.file(cluster.names[0], "/var/lib/dpkg/status").read_text()
    packages = fetch_dependencies(directory / "needs.deb", status)
    for name in cluster.names:
        place = cluster.file(name, "/var/tmp/needs")
        place.mkdir()
        for package in packages:
            (place / package.name).write_bytes(package.read_bytes())
        cluster.run(name, "sh", "-c", "dpkg --install /var/tmp/needs/*.deb")
        cluster.run(name, "sh", "-c", IMPORT)


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.example
@pytest.mark.longest
@pytest.mark.timeout(900)
def test_podman_instead_of_lithos(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples/podman/nodes", tmp_path / "nodes")
    with installed_machines(3) as cluster:
        install_podman(cluster, tmp_path)

        def setup(*hosts: str) -> None:
            words = [f"{Path(sys.executable).parent}/manor", "setup", *hosts, "--etc", f"{tmp_path}/nodes"]
            environment = os.environ | {"XDG_CONFIG_HOME": str(tmp_path), "MANOR_SSH_COMMAND": " ".join(cluster.ssh)}
            done = subprocess.run(words, env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr

        def place_of(version: str, among: list[str]) -> str | None:
            """The only node with the container, if it runs that version."""
            shown = {name: cluster.run(name, "podman", "ps", "--format", "{{.Names}} {{.Image}}") for name in among}
            found = {name: line.strip() for name, line in shown.items() if line}
            return next(iter(found)) if list(found.values()) == [f"wiki docker.io/library/nginx:{version}"] else None

        setup(*cluster.names)
        wait_until(lambda: place_of("1.26", cluster.names), "it runs", within_s=300, tolerate=NODE_ERRORS)
        release = tmp_path / "nodes/verwalter/runtime/wiki/v1.yaml"
        release.with_name("v2.yaml").write_text(release.read_text().replace("1.26", "1.27"))
        setup()
        place = wait_until(
            lambda: place_of("1.27", cluster.names), "the new version runs", within_s=300, tolerate=NODE_ERRORS
        )
        cluster.kill_node(place)
        others = [name for name in cluster.names if name != place]
        wait_until(lambda: place_of("1.27", others), "another machine runs it", within_s=300, tolerate=NODE_ERRORS)
