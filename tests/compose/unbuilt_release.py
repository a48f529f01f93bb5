"""The release of a Compose file, with images that hold only the generated container configs."""

from manor.compose.yaml_output import dump
from manor.deployment.host_access import record_host_access
from manor.deployment.manifest import ProjectRole
from manor.deployment.release import release_of
from manor.model.allowances import Allowances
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
    record_host_access(release, native.configs)
    release.metadata["origin"] = {"deployer": "me", "deployed_at": 1, "holds_connections": True}
    return release
