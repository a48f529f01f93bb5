"""`make record-docker`: build the reference Dockerfiles with BuildKit in a test node, and store the results.

With the argument `missing`, only the cases and edits that have no result yet are built.
"""

import base64
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.demo.docker import docker_node, run
from tests.vagga.dockerfiles import cases
from tests.vagga.dockerfiles.project import ARGUMENTS, RECORDING, observations

SERVER = "127.0.0.1:8000"  # in the node
BUILD = "docker build -t built --secret id=token,src=token"
ACCESS = "--allow network.host --ssh key=key --build-context extra=extra --build-context aliased=docker-image://other"
CONFIG = "docker inspect --format '{{json .Config}}' built"
EDITED = ("app", "extra", "served", "Dockerfile")


def pack(root, *names):
    return subprocess.run(["tar", "-c", *names], cwd=root, capture_output=True, check=True).stdout


def options(arguments):
    return " ".join(f"--build-arg {name}={value}" for name, value in arguments.items())


def record_reference(cluster, root):
    """Also load the base images and start the server."""
    inputs = cases.Inputs(root, "reference")
    (root / "Dockerfile").write_text(inputs.text)
    load = " && ".join(f"docker load -i {cases.docker_archive(root, name).name}" for name in cases.IMAGES)
    serve = f"systemd-run --same-dir python3 -m http.server -b {SERVER.replace(':', ' ')}"
    run(cluster, f"tar -x && {load} && {serve}", pack(root, "."))
    run(cluster, f"{BUILD} {options(ARGUMENTS)} -f Dockerfile app")
    observed = run(cluster, "docker run --rm --entrypoint cat built /observed")
    engine = run(cluster, "docker version --format '{{.Server.Version}}'").strip()
    return {"engine": engine, "observations": observations(observed, json.loads(run(cluster, CONFIG)))}


def build(cluster, inputs):
    (inputs.root / "Dockerfile").write_text(inputs.text)
    command = f"{BUILD} {ACCESS} {options(inputs.arguments(f'http://{SERVER}/served'))} -f Dockerfile app > log 2>&1"
    describe = f"{CONFIG} && docker cp $(docker create built true):/out - | base64"
    script = f"rm -r {' '.join(EDITED)} && tar -x && if {command}; then {describe}; else tail -n 1 log; fi"
    first_line, _, archive = run(cluster, script, pack(inputs.root, *EDITED)).partition("\n")
    if not first_line.startswith("{"):
        print(first_line)
        return cases.FAILS
    return cases.describe_image(base64.b64decode(archive), json.loads(first_line))


def record_case(cluster, root, name, known):
    """Yield the case's entries of the recording. `known` has the results that need no build."""
    inputs = cases.Inputs(root, name)
    before = {}
    for edit in inputs.states():
        after = known.get(edit) or build(cluster, inputs)
        yield f"{name} after {edit}" if edit else name, cases.changes(before, after)
        before = after


results = json.loads(cases.RECORDING.read_text()) if sys.argv[1:] == ["missing"] else {}
known = {name: cases.recorded_results(name) if results else {} for name in cases.CASES}
with docker_node() as node, tempfile.TemporaryDirectory() as directory:
    RECORDING.write_text(json.dumps(record_reference(node, Path(directory, "start")), indent=1) + "\n")
    for name in sorted(cases.CASES, key=lambda name: bool(known[name])):
        results.update(record_case(node, Path(directory, name), name, known[name]))
        cases.RECORDING.write_text(json.dumps(results, indent=1) + "\n")
print(f"recorded {RECORDING} and {cases.RECORDING}")
