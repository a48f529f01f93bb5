"""`make record-docker`: run the reference project on Debian 13's Docker engine in a test node, and store the result."""

import json
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cli.demo.docker import docker_node, run
from tests.deploy.compose.reference.debian_image import debian_archive
from tests.deploy.compose.reference.listings import (
    LISTINGS,
    collect_listings,
    copy_debian_project,
    fold,
    output_on_terminal,
)
from tests.deploy.compose.reference.mounts.cases import CASES
from tests.deploy.compose.reference.mounts.checkout import IMAGE_VOLUMES, image_layer
from tests.deploy.compose.reference.mounts.events import Run
from tests.deploy.compose.reference.mounts.recording import write_recording
from tests.deploy.compose.reference.scenario import RECORDING, copy_project, observe


class Docker:
    def __init__(self, cluster, project):
        self.cluster, self._project = cluster, project

    def _run(self, script, data=b""):
        return run(self.cluster, script, data)

    def versions(self):
        return {
            "engine": self._run("docker version --format '{{.Server.Version}}'").strip(),
            "compose": self._run("docker compose version --short").strip(),
        }

    def deploy(self):
        archive = subprocess.run(["tar", "-C", self._project, "-c", "."], capture_output=True, check=True).stdout
        self._run("tar -x && docker compose up --detach --build", archive)

    def restart(self, *services):
        for service in services:
            self._run(f"docker compose restart --no-deps {service}")

    def logs(self, service):
        return self._run(f"docker compose logs {service}")

    def compose(self, *words):
        return self._run(f"docker compose {shlex.join(words)}")

    def compose_on_terminal(self, *words):
        script = f"cd app && docker compose {shlex.join(words)}"
        return output_on_terminal([*self.cluster.ssh, "-t", self.cluster.names[0], script])


class DockerWithCheckouts:
    """The checkouts are on the node, where the services write into them."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.directory = cluster.spec(cluster.names[0]).disk / "root/app"
        for name, volumes in IMAGE_VOLUMES.items():
            changes = shlex.join(f"--change=VOLUME {path}" for path in volumes)
            run(cluster, f"docker import {changes} - oci:{name}", image_layer())

    def deploy(self, checkout, event, undo):
        checkout.commit()
        # What a service writes into its build context would give it a new image, so only an edit is built.
        build = "--build" if any(undo.values()) else ""
        run(self.cluster, f"cd {checkout.name} && docker compose up --detach {build}")

    def restart(self, checkout):
        run(self.cluster, f"cd {checkout.name} && docker compose restart")


def record_mounts():
    with docker_node() as cluster:
        docker = DockerWithCheckouts(cluster)
        table = Run(docker, docker.directory, CASES)
        observations = list(table.observe())
        assert not table.failures, "\n".join(table.failures)
        write_recording(Docker(cluster, None).versions(), observations)
    print(f"recorded {len(CASES)} cases of mounts")


def record_listings():
    with tempfile.TemporaryDirectory() as directory, docker_node() as cluster:
        project = copy_debian_project(Path(directory, "debian"))
        dockerfile = project / "Dockerfile"
        dockerfile.write_text(dockerfile.read_text().replace("oci:image", "imported"))
        run(cluster, "docker import - imported", debian_archive().read_bytes())
        docker = Docker(cluster, project)
        docker.deploy()
        recording = docker.versions() | {"listings": fold(collect_listings(docker))}
    LISTINGS.write_text(json.dumps(recording, indent=1, sort_keys=True) + "\n")
    print(f"recorded {LISTINGS}")


def record_observations():
    with tempfile.TemporaryDirectory() as directory, docker_node() as cluster:
        project = copy_project(Path(directory))
        docker = Docker(cluster, project)
        recording = docker.versions() | {"observations": observe(docker, project)}
    RECORDING.write_text(json.dumps(recording, indent=1) + "\n")
    print(f"recorded {len(recording['observations'])} observations in {RECORDING}")


RECORDERS = {"observations": record_observations, "listings": record_listings, "mounts": record_mounts}

for name in sys.argv[1:] or RECORDERS:
    RECORDERS[name]()
