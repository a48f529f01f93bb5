"""Tell, without a build, whether the Compose file gives a service another image or environment than it runs with."""

from __future__ import annotations

import os

from manor.compose.encryption import Encryptor
from manor.compose.spec import ServiceSpec
from manor.deployment.release import fetch_default_sandbox
from manor.http.client import Client, ClientError
from manor.verwalter.projects.compose import SOURCE_KEY


def undeployed_settings(agent: Client, project: str, version: str | None, service: str, spec: ServiceSpec) -> list[str]:
    """`image`, and the variables whose values the release lacks. Empty if the release cannot be read."""
    try:
        base = agent.get(f"/v1/delivery/base/{project}/{version}")
        public_key = fetch_default_sandbox(agent).public_key
    except ClientError:
        return []
    release = base["release"]
    process = ((release.get("daemons") or {}) | (release.get("commands") or {})).get(service) or {}
    if SOURCE_KEY not in process:
        return []
    encryptor = Encryptor(role=project, public_key=public_key, fingerprint_key=base["fingerprint_key"])
    deployed = release.get("encrypted") or {}
    changed = ["`image`"] if process[SOURCE_KEY].get("image", "") != spec.image else []
    for name, value in sorted(spec.variables.items()):
        if encryptor.fingerprint(name, os.fsencode(f"{value}\n")) not in deployed:
            changed.append(name)
    return changed
