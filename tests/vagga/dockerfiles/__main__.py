"""`make record-docker`: build the reference Dockerfiles with BuildKit in a test node, and store the results.

With the argument `missing`, only the cases and edits that have no result yet are built.
"""

import json
import sys
import tempfile
from pathlib import Path

from tests.cli.demo.docker import docker_node, run
from tests.vagga.dockerfiles import cases, generated
from tests.vagga.dockerfiles.plain_docker import BUILD, CONFIG, SERVER, build, options, pack
from tests.vagga.dockerfiles.project import ARGUMENTS, RECORDING, observations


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
    if sys.argv[1:] != ["missing"] or not generated.RECORDING.exists():
        generated.record(node, Path(directory, "generated"))
print(f"recorded {RECORDING}, {cases.RECORDING} and {generated.RECORDING}")
