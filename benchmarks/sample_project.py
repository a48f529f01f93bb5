"""A Compose project of a chosen size, which both Docker and manor can run.

`app` is built from a Dockerfile, on a base with this machine's Python and generated files. Its server answers with the
version in its code and the setting in its environment.
"""

from __future__ import annotations

import io
import random
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.deploy.compose.stand_in_images import PATH, python_layers
from tests.vagga.oci_images import write_layout

WEB_PORT, STATEFUL_PORT = 8000, 8001
FILES_PER_DIRECTORY = 12
APP_UID = 999
SERVER = """\
import http.server, os, signal, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = f"{VERSION} {os.environ.get('SETTING')}".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass

VERSION = %d
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
DOCKERFILE = """\
ARG BASE
FROM ${BASE}
WORKDIR /app
%s
USER app
CMD ["python3", "server.py"]
"""
# As in cookiecutter-django: one instruction copies the code together with its virtual environment.
STAGED_DOCKERFILE = """\
ARG BASE RUNTIME
FROM ${BASE} AS build
RUN mkdir -p /app/.venv/lib && busybox cp -r /opt/packages /app/.venv/lib/site-packages
COPY server.py /app/
RUN echo /app > /app/.venv/lib/site-packages/app.pth
FROM ${RUNTIME}
WORKDIR /app
COPY --from=build --chown=app:app /app /app
USER app
CMD ["python3", "server.py"]
"""


@dataclass(frozen=True, slots=True)
class Shape:
    """`built` services share the Dockerfile, the last of them with a volume if `is_stateful`. `pulled` ones do not."""

    name: str
    megabytes: int
    files: int
    built: int = 1
    pulled: int = 0
    is_stateful: bool = False
    is_staged: bool = False
    steps: str = "COPY server.py ."  # of the Dockerfile
    source_files: int = 0  # beside server.py, which never change


def write_images(directory: Path, shape: Shape) -> None:
    """Write the OCI layouts `runtime`, with Python alone, and `base`, which has the shape's size."""
    layers = python_layers()
    members = [member for one in layers for member in tarfile.TarFile(fileobj=io.BytesIO(one)) if member.isfile()]
    ballast = _ballast(shape.files - len(members), shape.megabytes * 10**6 - sum(member.size for member in members))
    write_layout(directory / "runtime", layers, Env=[PATH])
    write_layout(directory / "base", [*layers, ballast], Env=[PATH])


def write_source_files(directory: Path, shape: Shape) -> None:
    for number in range(shape.source_files):
        file = directory / f"source/{number // FILES_PER_DIRECTORY}/{number}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"NUMBER = {number}\n" * 100)


def _ballast(files: int, size: int) -> bytes:
    """Sizes vary as in a tree of packages. Two files in three belong to the application's user."""
    chance, buffer = random.Random(0), io.BytesIO()
    weights = [chance.lognormvariate(0, 1.8) for _ in range(max(files, 1))]
    scale = max(size, 0) / sum(weights)
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for number, weight in enumerate(weights):
            member = tarfile.TarInfo(f"opt/packages/{number // FILES_PER_DIRECTORY}/{number}.py")
            member.size, member.uid = round(weight * scale), APP_UID * bool(number % 3)
            archive.addfile(member, io.BytesIO(chance.randbytes(member.size)))
    return buffer.getvalue()


def project_files(shape: Shape, images: str, version: int, setting: int) -> dict[str, str]:
    """Return the project's files by name. `images` is the prefix that turns `base` into an image reference."""
    args = {"BASE": f"{images}base"} | ({"RUNTIME": f"{images}runtime"} if shape.is_staged else {})
    app = {"build": {"context": ".", "args": args}, "environment": {"SETTING": str(setting)}}
    services: dict[str, Any] = {f"app{number}": dict(app) for number in range(shape.built)}
    services["app0"]["ports"] = [f"{WEB_PORT}:8000"]
    if shape.is_stateful:
        services[f"app{shape.built - 1}"] |= {"ports": [f"{STATEFUL_PORT}:8000"], "volumes": ["data:/data"]}
    for number in range(shape.pulled):
        command = ["python3", "-m", "http.server", str(9000 + number)]
        services[f"other{number}"] = {"image": f"{images}runtime", "command": command, "stop_signal": "SIGINT"}
    compose = {"name": shape.name, "services": services} | ({"volumes": {"data": None}} if shape.is_stateful else {})
    return {
        "compose.yaml": yaml.safe_dump(compose),
        "Dockerfile": STAGED_DOCKERFILE if shape.is_staged else DOCKERFILE % shape.steps,
        ".dockerignore": "*\n!server.py\n!source\n",
        "server.py": SERVER % version,
    }
