"""Debian 13, for programs that are newer there: Docker's engine and buildah."""

import contextlib
import json
import os
import subprocess
from unittest.mock import patch

from manor.cli.demo import base_image
from manor.cli.demo.main import CACHE
from tests.cli.demo.machines import machines

DOCKER = ("docker.io", "docker-cli", "docker-compose", "docker-buildx", "iptables")
TIMEOUT_S = 900


def debian_13(name, packages):
    """Return a cached root file system."""
    with patch.multiple(base_image, RELEASE="trixie", PACKAGES=packages):
        return base_image.base_tree(CACHE.with_name(f"manor-{name}"), print)


def with_debian_13_buildah():
    """Return the prefix for a command that is to find Debian 13's buildah and skopeo in /usr."""
    tree = debian_13("buildah", ("buildah", "skopeo", "openssh-client"))  # ssh refuses a newer OpenSSL
    script = f'mount -t overlay overlay -o lowerdir={tree}/usr:/usr /usr && exec "$@"'
    return ["unshare", "--mount", "sh", "-c", script, "sh"]


def docker_tree():
    return debian_13("docker", (*base_image.PACKAGES, *DOCKER))


def docker_node():
    return machines(1, base=docker_tree())


def load_image(cluster, layout, reference):
    """Give the engine the image in an OCI layout."""
    archive = layout.with_suffix(".tar")
    subprocess.run(["skopeo", "copy", "--quiet", f"oci:{layout}", f"docker-archive:{archive}:{reference}"], check=True)
    run(cluster, "docker load", archive.read_bytes())
    archive.unlink()


def run(cluster, script, data=b""):
    """Run a script in the directory `app` of a `docker_node`, and return its output."""
    command = [*cluster.ssh, cluster.names[0], f"systemctl start docker && mkdir -p app && cd app && {script}"]
    result = subprocess.run(command, input=data, capture_output=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, f"{script}: {result.stdout.decode()[-2000:]}{result.stderr.decode()[-2000:]}"
    return result.stdout.decode()


@contextlib.contextmanager
def forwarded(node, *options):
    """Keep an ssh with these forwarding options connected to the node."""
    command = [node.ssh[0], "-oControlPath=none", "-oExitOnForwardFailure=yes", "-N", *options, *node.ssh[1:]]
    with subprocess.Popen([*command, node.names[0]]) as tunnel:
        try:
            yield
        finally:
            tunnel.kill()


def choose_image_store(cluster, store):
    """Restart the engine with the `classic` or the `containerd` store. Each has its own images."""
    config = json.dumps({"features": {"containerd-snapshotter": store == "containerd"}}).encode()
    restart = "systemctl reset-failed docker && systemctl restart docker"  # its unit allows three starts a minute
    run(cluster, f"mkdir -p /etc/docker && cat > /etc/docker/daemon.json && {restart}", config)


def client_environment(cluster, directory):
    """Link Debian 13's client into an empty directory. Returns the variables with which it reaches the engine."""
    tree = docker_tree()
    (directory / "docker").symlink_to(tree / "usr/bin/docker")
    (directory / "cli-plugins").symlink_to(tree / "usr/libexec/docker/cli-plugins")
    return {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "DOCKER_HOST": f"unix://{cluster.file(cluster.names[0], '/run/docker.sock')}",
        "DOCKER_CONFIG": str(directory),
    }
