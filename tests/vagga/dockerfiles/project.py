"""The reference Dockerfile's project, and what is compared of the image."""

import contextlib
import re
import shutil
import threading
import zlib
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

from tests.vagga.oci_images import busybox_layer, layer, write_layout

RECORDING = Path(__file__).with_name("docker.json")
ARGUMENTS = {"GIVEN": "given"}
PROGRAMS = "awk chmod cp env find head ln mkfifo readlink sort stat test tr"
SETTINGS = ("Cmd", "Entrypoint", "ExposedPorts", "Healthcheck", "Shell", "StopSignal", "User", "Volumes", "WorkingDir")
FILES = (
    "one.txt",
    "two.txt",
    "with space.txt",
    "script.sh",
    "tree/a.txt",
    "tree/.hidden",
    "tree/sub/b.md",
    "tree/c.log",
)


def as_gzip(content):
    """Return the bytes that the recordings have. The header of `gzip.compress` depends on Python's version."""
    return zlib.compress(content, level=0, wbits=31)


def write_project(root):
    """Write the context to `app`, the base image to `base`, and a secret to `token`."""
    context = root / "app"
    (context / "tree/empty").mkdir(parents=True)
    for name in FILES:
        (context / name).parent.mkdir(exist_ok=True)
        (context / name).write_text(f"{name}\n")
    for path in context.rglob("*"):
        path.chmod(0o755 if path.is_dir() or path.suffix == ".sh" else 0o644)
    for link, target in (("link", "one.txt"), ("tree/link", "a.txt")):
        (context / link).symlink_to(target)
    archive = layer("packed/", ("packed/file", b"packed\n", 0o640, 33), "packed/link -> file")
    (context / "archive.tar.gz").write_bytes(as_gzip(archive))
    (context / "archive.tar.gz").chmod(0o644)
    (context / ".dockerignore").write_text("**/*.log\n")
    shutil.copy(RECORDING.with_name("Dockerfile"), context)
    (root / "token").write_text("hunter2\n")
    programs = layer(*(f"bin/{name} -> busybox" for name in PROGRAMS.split()))
    write_layout(root / "base", [busybox_layer(), programs], Env=["PATH=/bin", "IN_IMAGE=image"], Cmd=["sh"])


class _Files(SimpleHTTPRequestHandler):
    def do_GET(self):
        del self.headers["If-Modified-Since"]  # an edit may come within the same second
        super().do_GET()


@contextlib.contextmanager
def serve(directory):
    """Yield the URL of a directory."""
    with HTTPServer(("127.0.0.1", 0), partial(_Files, directory=directory)) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def with_archive_owners(recorded):
    """Return a recording as BuildKit 0.23 and later would make it: `ADD --chown` also applies inside an archive."""
    return {
        path: re.sub(r"\d+:\d+", "7:8", value, count=1) if "out/add/owned/" in path else value
        for path, value in recorded.items()
    }


def observations(observed, config):
    """`observed`: the text of the image's /observed. `config`: the `config` of its OCI configuration."""
    found = dict(line.strip().split("\t") for line in observed.splitlines())
    found |= {f"ENV {entry.partition('=')[0]}": entry.partition("=")[2] for entry in config["Env"]}
    found |= {
        f"LABEL {name}": value for name, value in (config.get("Labels") or {}).items() if name != "io.buildah.version"
    }
    return found | {name: config.get(name) or None for name in SETTINGS}
