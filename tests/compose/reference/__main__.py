"""`make record-docker`: run the reference project on Debian 13's Docker engine in a test node, and store the result."""

import json
import subprocess
import tempfile
from pathlib import Path

from manor.demo import base_image
from manor.demo.main import CACHE
from tests.compose.reference.scenario import RECORDING, TIMEOUT_S, copy_project, observe
from tests.demo.machines import machines

PACKAGES = ("docker.io", "docker-cli", "docker-compose", "docker-buildx", "iptables")


class Docker:
    def __init__(self, cluster, project):
        self.cluster, self._project, self._node = cluster, project, cluster.names[0]

    def _run(self, script, data=b""):
        command = [*self.cluster.ssh, self._node, f"systemctl start docker && mkdir -p app && cd app && {script}"]
        result = subprocess.run(command, input=data, capture_output=True, timeout=2 * TIMEOUT_S)
        assert result.returncode == 0, f"{script}: {result.stdout.decode()[-2000:]}{result.stderr.decode()[-2000:]}"
        return result.stdout.decode()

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
    base_image.RELEASE, base_image.PACKAGES = "trixie", (*base_image.PACKAGES, *PACKAGES)
    base = base_image.base_tree(CACHE.with_name("manor-docker"), print)
    with tempfile.TemporaryDirectory() as directory, machines(1, base=base) as cluster:
        project = copy_project(Path(directory))
        docker = Docker(cluster, project)
        recording = docker.versions() | {"observations": observe(docker, project)}
    RECORDING.write_text(json.dumps(recording, indent=1) + "\n")
    print(f"recorded {len(recording['observations'])} observations in {RECORDING}")


main()
