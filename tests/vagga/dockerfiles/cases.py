"""The Dockerfiles of cases.txt, and what is compared of their images."""

import io
import re
import subprocess
import tarfile
from pathlib import Path

from tests.vagga.dockerfiles.project import observations

RECORDING = Path(__file__).with_name("cases.json")
START = "ARG BASE\nFROM $BASE AS first\nWORKDIR /out\n"
FAILS = "fails"
MAY_BE_REFUSED = ("add-checksum", "cache-from-stage", "escape-directive", "network-none")
# Where buildah may differ, because the result depends on the image's files. docker-differences.md lists these.
MAY_DIFFER = {
    "copy-onto-symlink": {"out/file", "out/link"},
    "mount-points": {"out/a/", "out/c/", "out/e/", "out/g/"},
    "tmpfs": {"out/mode"},
}
MAY_SUCCEED = ("copy-directory-over-symlink",)

_parts = re.split(r"(?m)^== (.*)\n", RECORDING.with_suffix(".txt").read_text())
CASES = {
    name: text if "ARG BASE" in text else START + text for name, text in zip(_parts[1::2], _parts[2::2], strict=True)
}


def write_key(path):
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)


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
