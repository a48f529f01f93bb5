"""`make record-docker`: build the reference Dockerfile with BuildKit in a test node, and store the result."""

import json
import subprocess
import tempfile
from pathlib import Path

from tests.demo.docker import docker_node, run
from tests.vagga.dockerfiles.project import ARGUMENTS, RECORDING, observations, write_project

with tempfile.TemporaryDirectory() as directory, docker_node() as cluster:
    write_project(Path(directory))
    subprocess.run(["skopeo", "copy", "-q", "oci:base", "docker-archive:base.tar:base"], cwd=directory, check=True)
    archive = subprocess.run(["tar", "-c", "."], cwd=directory, capture_output=True, check=True).stdout
    options = " ".join(f"--build-arg {name}={value}" for name, value in ARGUMENTS.items())
    run(
        cluster,
        f"tar -x && docker load -i base.tar && docker build -t built --secret id=token,src=token {options} app",
        archive,
    )
    observed = run(cluster, "docker run --rm --entrypoint cat built /observed")
    config = json.loads(run(cluster, "docker inspect --format '{{json .Config}}' built"))
    engine = run(cluster, "docker version --format '{{.Server.Version}}'").strip()
RECORDING.write_text(json.dumps({"engine": engine, "observations": observations(observed, config)}, indent=1) + "\n")
print(f"recorded {RECORDING}")
