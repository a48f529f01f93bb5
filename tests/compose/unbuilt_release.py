"""The release of a Compose file, with images that hold only the generated container configs."""

from pathlib import Path

from msgspec.structs import replace

from manor.compose.yaml_output import dump
from manor.delivery.origin import Origin
from manor.deployment.assemble.from_images import release_of
from manor.deployment.assemble.host_access import record_host_access
from manor.deployment.manifest import ProjectRole
from manor.deployment.release import BuiltRelease
from manor.model.allowances import Allowances
from manor.model.release import ReleaseSpec
from tests.compose.test_compiler import Compiled


def unbuilt_release(directory, text, version="v1"):
    """Return the release of the project `shop`. Its images are named `SERVICE.VERSION`."""
    compiled = Compiled(directory, text, allowances=Allowances(host_network=True))
    native = compiled.native
    images = {}
    for name, container in native.images.items():
        images[name] = f"./{name}.{version}"
        (directory / images[name] / "config").mkdir(parents=True, exist_ok=True)
        for step in compiled.containers[container].setup:
            for path, config in getattr(step, "files", {}).items():
                without_extends = config.partition("\n")[2]
                (directory / images[name] / path[1:]).write_text(f"{without_extends}executable: /app\n")
    (directory / "release.yaml").write_text(dump(native.release | {"project": {"name": "shop", "kind": "compose"}}))
    release = release_of(directory, "shop", ProjectRole(image=images["web"], release="release.yaml", images=images))
    release = record_host_access(release, native.configs)
    return release.with_spec(replace(release.spec, origin=Origin(deployer="me", deployed_at=1, holds_connections=True)))


def release_with(document, image=".", image_name="i", *, name="shop", version=""):
    """Return a built release with this content."""
    return BuiltRelease(
        name, ProjectRole(image=image_name), Path(image), image_name, ReleaseSpec.read(document), version
    )
