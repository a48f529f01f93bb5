"""Sites that nginx serves: plain files, or the result of a bundler's build."""

from __future__ import annotations

import re
from typing import Final

from manor.deploy.compose.scaffold.application import Application, quote, read_text
from manor.vagga.inputs.applications import source_files
from manor.vagga.inputs.file_digests import ProjectFiles

_ROOT: Final = "/srv/site"
_DIRECTORIES: Final = (".", "public", "site", "www", "html", "dist", "docs")
_MANIFESTS: Final = (
    "Gemfile", "_config.yml", "hugo.toml", "Cargo.toml", "pom.xml", "mix.exs", "go.mod", "requirements.txt",
    "pyproject.toml",
)  # fmt: skip


def detect_static_site(files: ProjectFiles) -> Application | None:
    directory = next((one for one in _DIRECTORIES if (files.root / one / "index.html").is_file()), None)
    if directory is None or _needs_more(files):
        return None
    site = new_site("static site")
    site.dockerfile = nginx_stage(directory, fallback="=404")
    # Whatever reaches this image is public.
    site.left_out = ["**/.*", "!**/.well-known", "README*", "package*.json", "**/*.key", "**/*.pem"]
    return site


def _needs_more(files: ProjectFiles) -> bool:
    """Return whether the files are the source of a program or a generator, which nginx would publish."""
    has_build = re.search(r'"build" *:', read_text(files.root / "package.json"))
    return bool(has_build) or any(map(files.exists, _MANIFESTS)) or any(source_files(files.root, ".php"))


def new_site(description: str) -> Application:
    return Application(description=description, port=80, client="wget", health_path="/")


def nginx_stage(source: str, *, fallback: str, stage: str | None = None) -> list[str]:
    """Return a stage that serves a directory. `fallback` is nginx's response for a path that is no file."""
    return [
        "FROM nginx:stable-alpine",
        "RUN printf '%s\\n' 'server {' \\",
        f"    '  listen 80; root {_ROOT}; absolute_redirect off;' \\",
        f"    '  location / {{ try_files $uri $uri.html $uri/ {fallback}; }}' \\",
        "    '  location /assets/ { }' \\",
        "    '}' > /etc/nginx/conf.d/default.conf",
        f"COPY {f'--from={stage} ' if stage else ''}--chown=101:101 {quote(source)} {_ROOT}",
    ]
