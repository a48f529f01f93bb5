"""Build a case with `docker build` alone, in a test node that has the base images."""

import base64
import json
import subprocess

from tests.cli.demo.docker import run
from tests.vagga.dockerfiles import cases

SERVER = "127.0.0.1:8000"  # in the node
BUILD = "docker build -t built --secret id=token,src=token"
ACCESS = "--allow network.host --ssh key=key --build-context extra=extra --build-context aliased=docker-image://other"
CONFIG = "docker inspect --format '{{json .Config}}' built"
INPUTS = ("app", "extra", "served", "Dockerfile", "token", "key")


def pack(root, *names):
    return subprocess.run(["tar", "-c", *names], cwd=root, capture_output=True, check=True).stdout


def options(arguments):
    return " ".join(f"--build-arg {name}={value}" for name, value in arguments.items())


def build(cluster, inputs):
    (inputs.root / "Dockerfile").write_text(inputs.text)
    command = f"{BUILD} {ACCESS} {options(inputs.arguments(f'http://{SERVER}/served'))} -f Dockerfile app > log 2>&1"
    describe = f"{CONFIG} && docker cp $(docker create built true):/out - | base64"
    script = f"rm -rf {' '.join(INPUTS)} && tar -x && if {command}; then {describe}; else tail -n 1 log; fi"
    first_line, _, archive = run(cluster, script, pack(inputs.root, *INPUTS)).partition("\n")
    if not first_line.startswith("{"):
        print(first_line)
        return cases.FAILS
    return cases.describe_image(base64.b64decode(archive), json.loads(first_line))
