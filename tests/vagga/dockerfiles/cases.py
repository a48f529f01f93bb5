"""The Dockerfiles of cases.txt, the edits of their inputs, and what is compared of their images."""

import io
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from tests.vagga.dockerfiles.project import ARGUMENTS, PROGRAMS, as_gzip, observations, write_project
from tests.vagga.oci_images import busybox_layer, layer, write_layout

RECORDING = Path(__file__).with_name("cases.json")
START = "ARG BASE\nFROM $BASE AS first\nWORKDIR /out\n"
FAILS = "fails"
MAY_BE_REFUSED = ("add-checksum", "cache-from-stage", "escape-directive", "network-none", "not-parsed")
# Where buildah may differ. docs/compose/differences.md lists these.
MAY_DIFFER = {
    "automatic-argument-declared-globally": {"out/seen"},
    "copy-onto-symlink": {"out/file", "out/link"},
    "modes-of-the-context": {"out/id"},
    "mount-points": {"out/a/", "out/c/", "out/e/", "out/g/"},
    "tmpfs": {"out/mode"},
}
MAY_SUCCEED = ("copy-directory-over-symlink",)
# Docker obeys `--link` only with the containerd store, and the recording is from the classic one.
DEPEND_ON_STORE = ("copy-link-into-directory", "copy-link-over-symlink")
IMAGES = ("base", "other", "triggers")
TRIGGERS = ["COPY .env /out/", "ARG URL", "ADD $URL/version /out/"]
MODES = {
    "root/": 0o755,
    "root/tmp/": 0o1777,
    "root/shared/": 0o777,
    "root/own/": 0o700,
    "root/key": 0o600,
    "root/id": 0o4755,
}

_parts = re.split(r"(?m)^== (.*)\n", RECORDING.with_suffix(".txt").read_text())
CASES = {
    name: text if "ARG BASE" in text else START + text for name, text in zip(_parts[1::2], _parts[2::2], strict=True)
}
CASES["reference"] = RECORDING.with_name("Dockerfile").read_text()


class Inputs:
    """All that a case is built from. The context is `app`, a named one `extra`, and `served` is at the case's URL."""

    def __init__(self, root, name):
        self.root = root
        self.text = CASES[name]
        self.base = "base"
        self.given = ARGUMENTS["GIVEN"]
        write_project(root)
        (root / "app/Dockerfile").unlink()
        self.write("app/.env", "API_URL=first\n")
        self.write("extra/note", "note\n")
        self.write("served/version", "1\n")
        for path, mode in MODES.items():
            (root / "app" / path).mkdir() if path.endswith("/") else self.write(f"app/{path}", "")
            (root / "app" / path).chmod(mode)
        for file in ("one.txt", "archive.tar.gz"):
            shutil.copy(root / "app" / file, root / "served")
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", root / "key"], check=True)
        layers = [busybox_layer(), layer(*(f"bin/{program} -> busybox" for program in PROGRAMS.split()))]
        write_layout(root / "other", layers, Env=["PATH=/bin", "IN_IMAGE=other"], Cmd=["sh"])
        history = [{}, {}, *({"created_by": f"ONBUILD {trigger}", "empty_layer": True} for trigger in TRIGGERS)]
        write_layout(root / "triggers", layers, history=history, Env=["PATH=/bin"], OnBuild=TRIGGERS)

    def write(self, name, content):
        path = self.root / name
        path.parent.mkdir(0o755, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        path.chmod(0o644)

    def arguments(self, url, transport=""):
        return {"GIVEN": self.given, "BASE": transport + self.base, "TRIGGERS": f"{transport}triggers", "URL": url}

    def states(self):
        """Yield "", and then the name of each edit that the Dockerfile mentions, after making it."""
        yield ""
        for name, edit in EDITS.items():
            if name in self.text:
                edit(self)
                yield name


def _edit_tree(inputs):
    inputs.write("app/tree/a.txt", "edited\n")
    inputs.write("app/tree/new.txt", "new\n")
    (inputs.root / "app/tree/.hidden").unlink()


# Each changes a file's size, because Docker takes equal sizes and times for equal content.
EDITS = {
    "one.txt": lambda inputs: inputs.write("app/one.txt", "edited\n"),
    "two.txt": lambda inputs: inputs.write("app/two.txt", "edited\n"),
    "with space.txt": lambda inputs: inputs.write("app/with space.txt", "edited\n"),
    "script.sh": lambda inputs: (inputs.root / "app/script.sh").chmod(0o644),
    "root/": lambda inputs: (inputs.root / "app/root/key").chmod(0o640),
    "tree": _edit_tree,
    "archive.tar.gz": lambda inputs: inputs.write("app/archive.tar.gz", as_gzip(layer("edited"))),
    ".env": lambda inputs: inputs.write("app/.env", "API_URL=second\n"),
    ".dockerignore": lambda inputs: inputs.write("app/.dockerignore", "**/*.md\n"),
    "extra": lambda inputs: inputs.write("extra/note", "edited\n"),
    "/version": lambda inputs: inputs.write("served/version", "10\n"),
    "GIVEN": lambda inputs: setattr(inputs, "given", "edited"),
    "IN_IMAGE": lambda inputs: setattr(inputs, "base", "other"),
    "first-text": lambda inputs: setattr(inputs, "text", inputs.text.replace("first-text", "second-text")),
}


def docker_archive(root, name):
    """Convert one of `IMAGES` for `docker load`, and return its path."""
    subprocess.run(["skopeo", "copy", "-q", f"oci:{name}", f"docker-archive:{name}.tar:{name}"], cwd=root, check=True)
    return root / f"{name}.tar"


def changes(before, after):
    """Return what is recorded of an edit: the entries that differ, with None for those that are gone."""
    if FAILS in (before, after):
        return after
    return {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}


def recorded_results(name):
    """Return Docker's result for each of a case's `states`."""
    results = {}
    last = {}
    for key, entries in json.loads(RECORDING.read_text()).items():
        case, _, edit = key.partition(" after ")
        if case != name:
            continue
        if FAILS not in (last, entries):
            entries = {path: value for path, value in (last | entries).items() if value is not None}
        last = results[edit] = entries
    return results


def describe_image(archive, config):
    """`archive`: a tar of the image's /out, or nothing. `config`: the `config` of its OCI configuration."""
    found = {name: value for name, value in observations("", config).items() if value is not None}
    found["WorkingDir"] = found.get("WorkingDir", "").rstrip("/") or "/"
    if archive:
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            for file in files:
                is_file = file.isfile() or file.islnk()
                content = files.extractfile(file).read(100).decode("latin-1") if is_file else file.linkname
                found[file.name + "/" * file.isdir()] = f"{file.uid}:{file.gid} {file.mode & 0o7777:o} {content}".strip(
                    " "
                )
    return found
