"""Compare a release with the cluster: whether it runs already, which values are new, and what would be uploaded."""

from __future__ import annotations

from msgspec.structs import replace

from manor.deploy.client.wait import retry
from manor.deploy.deployment.release import BuiltRelease
from manor.host.lithos_files.container import SecretFile
from manor.http.client import Client, Refused
from manor.image_delivery.releases import equivalent_encodings
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo


def differs(agent: Client, release: BuiltRelease, present: RoleInfo) -> bool:
    """Return whether the release differs from the one that is running or being rolled out.

    The node compares: it accepts the same content under an existing version, and responds 409 to anything else.
    """
    current = present.destination
    if not current:
        return True
    path = f"/v1/delivery/runtime/{release.name}/{current}?compare=1"
    return not any(_is_stored(agent, path, text) for text in equivalent_encodings(release.metadata))


def _is_stored(agent: Client, path: str, text: bytes) -> bool:
    try:
        retry(lambda: agent.send("PUT", path, text, object))
    except Refused as error:
        if error.status == 409:
            return False
        raise
    return True


def record_new_values(release: BuiltRelease, running: ReleaseSpec) -> ReleaseSpec:
    """Return the release with the names of its changed variables and secret files in its origin.

    Their values are encrypted inside the images, where `manor releases` cannot compare them.
    """
    spec = release.spec
    known = running.encrypted or {}
    ciphertexts = [text for fingerprint, text in (spec.encrypted or {}).items() if fingerprint not in known]
    if spec.origin is None or not ciphertexts:
        return spec
    existing = {name: record for name, record in spec.services.items() if name in running.services}
    new_values = {}
    for service in release.built(existing):
        config = service.config
        files = {path: mount.text for path, mount in config.volumes.items() if isinstance(mount, SecretFile)}
        if names := [name for name, text in {**config.secret_environ, **files}.items() if text in ciphertexts]:
            new_values[service.name] = names
    return replace(spec, origin=replace(spec.origin, new_values=new_values))


def describe_uploads(agent: Client, release: BuiltRelease) -> list[str]:
    """Return a line of `--dry-run` for each image that a node lacks."""
    from manor.deploy.deployment.missing_images import undelivered_images

    layers = release.layers()
    return [f"would send {name}" for name in undelivered_images(agent, release) if name not in layers]
