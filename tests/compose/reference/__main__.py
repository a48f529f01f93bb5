"""`make record-docker`: run the reference project on Debian 13's Docker engine in a test node, and store the result."""

import json
import subprocess
import tempfile
from pathlib import Path

from tests.compose.reference.scenario import RECORDING, copy_project, observe
from tests.demo.docker import docker_node, run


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


def main():
    with tempfile.TemporaryDirectory() as directory, docker_node() as cluster:
        project = copy_project(Path(directory))
        docker = Docker(cluster, project)
        recording = docker.versions() | {"observations": observe(docker, project)}
    RECORDING.write_text(json.dumps(recording, indent=1) + "\n")
    print(f"recorded {len(recording['observations'])} observations in {RECORDING}")


main()
