"""`make record-docker`: build the reference Dockerfiles with BuildKit in a test node, and store the results."""

import base64
import json
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.demo.docker import docker_node, run
from tests.vagga.dockerfiles import cases
from tests.vagga.dockerfiles.project import ARGUMENTS, RECORDING, observations, write_project

SERVER = "127.0.0.1:8000"  # in the node
OPTIONS = " ".join(f"--build-arg {name}={value}" for name, value in ARGUMENTS.items())
BUILD = f"docker build -t built --secret id=token,src=token {OPTIONS}"


def upload_project(cluster):
    with tempfile.TemporaryDirectory() as directory:
        write_project(Path(directory))
        cases.write_key(Path(directory, "key"))
        shutil.copy(shutil.which("busybox"), directory)
        subprocess.run(["skopeo", "copy", "-q", "oci:base", "docker-archive:base.tar:base"], cwd=directory, check=True)
        archive = subprocess.run(["tar", "-c", "."], cwd=directory, capture_output=True, check=True).stdout
    run(cluster, f"tar -x && docker load -i base.tar && ./busybox httpd -p {SERVER} -h app", archive)


def built_config(cluster):
    return json.loads(run(cluster, "docker inspect --format '{{json .Config}}' built"))


def record_reference(cluster):
    run(cluster, f"{BUILD} app")
    observed = run(cluster, "docker run --rm --entrypoint cat built /observed")
    engine = run(cluster, "docker version --format '{{.Server.Version}}'").strip()
    return {"engine": engine, "observations": observations(observed, built_config(cluster))}


def record_case(cluster, text):
    build = f"{BUILD} --allow network.host --ssh key=key --build-arg BASE=base --build-arg URL=http://{SERVER}"
    if error := run(cluster, f"{build} -f - app > log 2>&1 || tail -n 1 log", text.encode()):
        print(error, end="")
        return cases.FAILS
    archive = run(cluster, "docker cp $(docker create built true):/out - | base64")
    return cases.describe_image(base64.b64decode(archive), built_config(cluster))


with docker_node() as node:
    upload_project(node)
    RECORDING.write_text(json.dumps(record_reference(node), indent=1) + "\n")
    results = {name: record_case(node, text) for name, text in cases.CASES.items()}
cases.RECORDING.write_text(json.dumps(results, indent=1) + "\n")
print(f"recorded {RECORDING} and {cases.RECORDING}")
