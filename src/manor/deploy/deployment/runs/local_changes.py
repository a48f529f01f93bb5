"""Tell, without a build, how a service in this checkout differs from the deployed one."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from manor.deploy.compose.encryption import Encryptor
from manor.deploy.compose.images import project_root
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.spec import ServiceSpec
from manor.deploy.deployment.queries import fetch_base, fetch_default_sandbox
from manor.http.client import Client, ClientError
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.vagga.image_store.location import find_store


def undeployed_settings(agent: Client, project: str, version: str | None, service: str, spec: ServiceSpec) -> list[str]:
    """Return the settings that differ from the release: `image`, and the names of variables.

    Empty if the release cannot be read.
    """
    try:
        base = fetch_base(agent, project, version)
        public_key = fetch_default_sandbox(agent).public_key
    except ClientError:
        return []
    release = ReleaseSpec.read(base.release)
    source = release.services.get(service, ServiceRecord()).source
    if source is None:
        return []
    encryptor = Encryptor(role=project, public_key=public_key, fingerprint_key=base.fingerprint_key)
    deployed = release.encrypted or {}
    changed = ["`image`"] if (source.image or "") != spec.image else []
    for name, value in sorted(spec.variables.items()):
        if encryptor.fingerprint(name, os.fsencode(f"{value}\n")) not in deployed:
            changed.append(name)
    return changed


def edited_mounts(project: Project, service: str, image: str) -> Iterator[str]:
    """Yield the mounted paths that have changed since this checkout built the image, or all if another one did."""
    root = project_root(project)
    built_at = 0.0
    for images in (".roots", f".compose/{project.name}/on-node"):
        with contextlib.suppress(OSError):
            built_at = max(built_at, (find_store(root) / images / image / "files").stat().st_mtime)
    spec = project.spec.services[service]
    sources = [mount.source for mount in spec.volumes if mount.type == "bind"]
    sources += [config.file for use in spec.configs if (config := project.spec.configs.get(use.source)) and config.file]
    sources += [secret.file for use in spec.secrets if (secret := project.spec.secrets.get(use.source)) and secret.file]
    for source in map(Path, sources):
        if source.is_relative_to(root) and _has_changed(source, built_at):
            yield f"./{os.path.relpath(source, project.directory)}"


def _has_changed(path: Path, since: float) -> bool:
    try:
        if path.lstat().st_ctime > since:
            return True
        entries = () if path.is_symlink() else path.iterdir()
        return any(_has_changed(entry, since) for entry in entries if entry.name not in (".git", ".vagga"))
    except OSError:  # not a directory, or not shipped
        return False
