"""Debian 13, for programs that are newer there: Docker's engine and buildah."""

import subprocess
from unittest.mock import patch

from manor.demo import base_image
from manor.demo.main import CACHE
from tests.demo.machines import machines

DOCKER = ("docker.io", "docker-cli", "docker-compose", "docker-buildx", "iptables")
TIMEOUT_S = 900


def debian_13(name, packages):
    """Return a cached root file system."""
    with patch.multiple(base_image, RELEASE="trixie", PACKAGES=packages):
        return base_image.base_tree(CACHE.with_name(f"manor-{name}"), print)


def docker_node():
    return machines(1, base=debian_13("docker", (*base_image.PACKAGES, *DOCKER)))


def run(cluster, script, data=b""):
    """Run a script in the directory `app` of a `docker_node`, and return its output."""
    command = [*cluster.ssh, cluster.names[0], f"systemctl start docker && mkdir -p app && cd app && {script}"]
    result = subprocess.run(command, input=data, capture_output=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, f"{script}: {result.stdout.decode()[-2000:]}{result.stderr.decode()[-2000:]}"
    return result.stdout.decode()
