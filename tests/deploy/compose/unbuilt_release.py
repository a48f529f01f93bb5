"""The release of a Compose file, with images that hold only the generated container configs."""

from pathlib import Path

from msgspec.structs import replace

from manor.deploy.deployment.assemble.databases import database_mounts
from manor.deploy.deployment.assemble.finish import finish_release
from manor.deploy.deployment.assemble.from_images import attach_images
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.release import BuiltRelease
from manor.model.allowances import Allowances
from manor.model.origin import Origin
from manor.model.release import ReleaseSpec
from tests.deploy.compose.test_compiler import Compiled


def unbuilt_release(directory, text, version="v1", **target):
    """Return the release of the project `shop`. Its images are named `SERVICE.VERSION`, and share one base."""
    compiled = Compiled(directory, text, allowances=Allowances(host_network=True), **target)
    native = compiled.native
    images = {}
    for name, container in native.images.items():
        images[name] = f"./{name}.{version}"
        (directory / images[name] / "config").mkdir(parents=True, exist_ok=True)
        for step in compiled.containers[container].setup:
            for path, config in getattr(step, "files", {}).items():
                without_extends = config.partition("\n")[2]
                (directory / images[name] / path[1:]).write_text(f"{without_extends}executable: /app\n")
    release = finished(compiled, ProjectRole(image=images["web"], images=images))
    pulled = {"reference": "docker://x", "architecture": "amd64"} | dict.fromkeys(("id", "digest"), f"sha256:{0:064}")
    spec = release.spec.map_services(lambda _, record: replace(record, image_digests=[dict(pulled)]))
    return release.with_spec(replace(spec, origin=Origin(deployer="me", deployed_at=1, holds_connections=True)))


def release_with(document, image=".", image_name="i", *, name="shop", version=""):
    """Return a built release with this content."""
    return BuiltRelease(
        name, ProjectRole(image=image_name), Path(image), image_name, ReleaseSpec.read(document), version
    )


def finished(compiled, role=None, running=None):
    """Return the release of a compiled project whose images exist."""
    release = attach_images(compiled.project, compiled.native, role or ProjectRole(**compiled.native.role))
    return finish_release(compiled.project, compiled.native, release, running or ReleaseSpec(), {})[0]


def with_databases(project, release, *read_files):
    """Return the content of a release with one daemon, whose database servers are recorded."""
    (service,) = release.built(release.spec.daemons)
    mounts = database_mounts(project, release.spec, service, *read_files)
    return release.spec.map_services(lambda _, record: replace(record, volume_mounts=mounts))
