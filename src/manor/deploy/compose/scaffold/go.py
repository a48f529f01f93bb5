"""Go programs."""

from __future__ import annotations

import re
import shlex
from typing import Final

from manor.deploy.compose.scaffold.application import DATA, Application, copy_lines, find_port, quote, read_sources
from manor.deploy.compose.scaffold.written_files import keep_written_files
from manor.vagga.inputs.applications import find_go_programs
from manor.vagga.inputs.file_digests import ProjectFiles

VERSION: Final = 27
_NEEDS_CGO: Final = {"github.com/mattn/go-sqlite3", "gorm.io/driver/sqlite"}


def detect_go(files: ProjectFiles) -> Application | None:
    if not files.exists("go.mod") or not (programs := find_go_programs(files.root)):
        return None
    module = files.text("go.mod").replace("\r\n", "\n")
    required = re.findall(r"(?m)^(?:require)?[ \t]+([\w./-]+?)(?:/v[0-9]+)? v\S+[ \t]*$", module)
    application = Application(
        description="Go project",
        sources=read_sources(files.root, ".", ".go"),
        dependencies=set(required),
        client="wget",
        scratch=[],
    )
    package = f"./{programs[0]}"
    quote(package)
    if len(programs) > 1:
        message = f"could not tell which of {len(programs)} programs is the server, and chose {package}"
        application.dockerfile_note(message, "correct `go build` in the Dockerfile")
    find_port(application, r'"[\w.]*:(?P<port>[0-9]{2,5})"', r'"PORT[",]|\.Run\(\)')

    # The `go` line is only a minimum, while `toolchain` names the version to use.
    lines = dict(re.findall(r"(?m)^(go|toolchain) (?:go)?1\.([0-9]{1,3})", module))
    version = max(int(lines.get("toolchain", VERSION)), int(lines.get("go", 0)))
    uses_cgo = application.dependencies & _NEEDS_CGO or any('import "C"' in one for one in application.sources.values())
    needs_source = files.exists("vendor") or files.exists("go.work") or re.search(r"=> *\.", module)
    manifests = copy_lines(filter(files.exists, ("go.mod", "go.sum")), files.root)
    application.dockerfile = [
        f"FROM golang:1.{version}-alpine AS build",
        *(["RUN apk add --no-cache gcc musl-dev"] if uses_cgo else []),
        "WORKDIR /app",
        *([] if needs_source else [*manifests, "RUN go mod download"]),
        "COPY . .",
        "RUN --mount=type=cache,target=/root/.cache/go-build \\",
        f"    CGO_ENABLED={int(bool(uses_cgo))} go build -tags timetzdata -o /web {shlex.quote(package)}",
        "",
        "FROM alpine:3",
        f"RUN mkdir -p /app {DATA} && chown 1000:1000 /app {DATA}",
        f"ENV PORT={application.port}",
        "WORKDIR /app",
        *keep_written_files(application, files.root, "/app"),
        "COPY --from=build /web /usr/local/bin/web",
        "# The program may read templates and other files.",
        "COPY --chown=1000:1000 . .",
        "USER 1000:1000",
        f"EXPOSE {application.port}",
        'CMD ["web"]',
    ]
    return application
