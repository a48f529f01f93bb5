"""The releases of examples/storefront, built once for this machine, and a project that deploys them."""

import base64
import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from manor.deploy.packaging.sources import GENERATED, walk
from manor.host.kernel.files import remove_tree
from tests.deploy.compose.applications.images import NODE, STOREFRONT, write_image
from tests.deploy.compose.applications.orders import edited
from tests.lithos.stand_ins.images import cached_directory

UPDATES = 10
_MIGRATING_VERSION = 3
_MIGRATION = "alter table photos add column caption text;\n"
_BASE_IMAGE = "node:26-slim"
_ACTIONS_KEY = base64.b64encode(bytes(32)).decode()
_BUILD = "build: { context: ., secrets: [actions_key] }"
_NOT_IN_THE_IMAGE = frozenset({"README.md", "compose.yaml", ".gitignore"})


def write_project(directory, images="oci:images/"):
    """Write the example's Compose file, changed to use the images `storefront` and `postgres` with this prefix."""
    text = (STOREFRONT / "compose.yaml").read_text()
    assert _BUILD in text
    text = text.replace(_BUILD, f"image: {images}storefront").replace("postgres:17.5", f"{images}postgres")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "compose.yaml").write_text(text)
    (directory / ".env").write_text(f"ACTIONS_KEY={_ACTIONS_KEY}\nDB_PASSWORD=not-a-secret\n")


def write_images(directory, version):
    """Write those two as OCI layouts in `images/`. Versions go from 1 to `UPDATES + 1`."""
    if not (directory / "images/postgres").exists():
        write_image(directory / "images/postgres", "postgres:17.5")
    remove_tree(layout := directory / "images/storefront")
    copy = ["skopeo", "copy", "--quiet", "--preserve-digests"]
    subprocess.run([*copy, f"oci:{_built_releases()}:{version}", f"oci:{layout}"], check=True)


def _built_releases():
    """Return an OCI layout that has each version as a tag."""
    inputs = [*walk(STOREFRONT, GENERATED | _NOT_IN_THE_IMAGE), Path(__file__), NODE / "include/node/node_version.h"]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs))
    return cached_directory(f"storefront-{digest.hexdigest()[:12]}", _build_releases)


def _build_releases(layout):
    """Build with the example's Dockerfile. The builds share the layer of `npm ci`, and the cache of Next.js."""
    with tempfile.TemporaryDirectory(dir=layout.parent) as name:
        scratch = Path(name)
        source = shutil.copytree(STOREFRONT, scratch / "source", ignore=shutil.ignore_patterns(".next", *GENERATED))

        def buildah(*words):
            storage = ["--root", scratch / "storage", "--runroot", scratch / "run", "--storage-driver", "overlay"]
            environ = os.environ | {"TMPDIR": name, "ACTIONS_KEY": _ACTIONS_KEY}
            command = ["unshare", "--mount", "buildah", *storage, *words]  # a failed build leaves mounts
            done = subprocess.run(command, env=environ, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout.strip()

        write_image(scratch / "base", _BASE_IMAGE)
        buildah("tag", buildah("pull", "--quiet", f"oci:{scratch / 'base'}"), f"docker.io/library/{_BASE_IMAGE}")
        options = ["--layers", "--pull-never", "--isolation=chroot", "--secret=id=actions_key,env=ACTIONS_KEY"]
        for version in range(1, UPDATES + 2):
            if version == _MIGRATING_VERSION:
                (source / "migrations/002-captions.sql").write_text(_MIGRATION)
            with edited(source / "next.config.js", 'VERSION: "1"', f'VERSION: "{version}"'):
                buildah("build", *options, "--tag=storefront", source)
            buildah("push", "--disable-compression", "storefront", f"oci:{layout}:{version}")
