"""Translate `build.secrets`, `build.ssh` and `build.additional_contexts`."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.compose.service import Service
from manor.deploy.compose.spec import Build
from manor.deploy.compose.steps import DockerfileStep
from manor.vagga.inputs.build_credentials import SECRETS_BYTES_MAX, BuildCredentials

IMAGE_CONTEXT: Final = "docker-image://"
_ID: Final = re.compile(r"\w[\w.-]*")


def with_access(step: DockerfileStep, service: Service, build: Build, root: Path) -> DockerfileStep:
    """Return the step with its further contexts, and with the names of its credentials, never their values."""
    directories = {}
    images = {}
    for name, source in build.additional_contexts.items():
        at = ("build", "additional_contexts", name)
        if source.startswith(IMAGE_CONTEXT):
            images[name] = source.removeprefix(IMAGE_CONTEXT)
        elif source.startswith("service:"):
            # `images.py` adds the builds of other services.
            continue
        elif not os.path.isabs(source):
            service.error(at, "a remote build context is not supported; clone it into the project")
        elif not os.path.isdir(source):
            service.error(at, f"{shown_path(source)} is not a directory; correct the path")
        else:
            directories[name] = os.path.relpath(source, root)
    secrets = {use.target or use.source: use.source for use in build.secrets}
    ssh = {target: f"{service.name}/{target}" for target in _ssh_sources(build)}
    for key, targets in (("secrets", secrets), ("ssh", ssh)):
        for target in (target for target in targets if not _ID.fullmatch(target)):
            service.error(("build", key), f"`{target}` is not an id for `--mount`; use letters, digits, `_`, `.`, `-`")
    return replace(step, contexts=directories, image_contexts=images, secrets=secrets, ssh=ssh)


def build_credentials(project: Project) -> BuildCredentials:
    """Read the secrets and SSH keys that the builds are granted.

    What is missing is reported only by a build that has to run.
    """
    secrets = {}
    ssh = {}
    for service_name, service in project.spec.services.items():
        build = service.build or service.unused_build
        if build is None:
            continue
        for use in build.secrets:
            value = _secret_value(project, use.source)
            if value is not None:
                secrets[str(use.source)] = value
        for target, path in _ssh_sources(build).items():
            key = path and str(project.directory / os.path.expanduser(path))
            ssh[f"{service_name}/{target}"] = key or os.environ.get("SSH_AUTH_SOCK", "")
    if sum(map(len, secrets.values())) > SECRETS_BYTES_MAX:
        remedy = "name large files in `build-secrets` of vagga's settings"
        raise ManorError(f"{project.file}: the build secrets exceed {SECRETS_BYTES_MAX >> 10} KiB together; {remedy}")
    return BuildCredentials(secrets=secrets, ssh=ssh)


def _secret_value(project: Project, name: str) -> bytes | None:
    secret = project.spec.secrets[name]
    if secret.file:
        with contextlib.suppress(OSError):
            if (private := project.private_file(Path(secret.file))) is not None:
                return private.content
            with open(secret.file, "rb") as file:
                return file.read(SECRETS_BYTES_MAX + 1)
    text = project.variables.get(secret.environment) if secret.environment else secret.content
    return None if text is None else os.fsencode(text)


def _ssh_sources(build: Build) -> dict[str, str]:
    """Return the path for each id; it is empty for the user's agent."""
    if isinstance(build.ssh, dict):
        return {str(target): str(path or "") for target, path in build.ssh.items()}
    if not build.ssh:
        return {}
    entries = build.ssh if isinstance(build.ssh, list) else [build.ssh]
    return {target: path for target, _, path in (str(entry).partition("=") for entry in entries)}
