"""A layer with code and dependencies is split, and still gives exactly its files."""

import gzip
import hashlib
import io
import os
import random
import tarfile

import pytest

from manor.host.kernel.holes import CHUNK_BYTES
from manor.image_delivery.source import shared_layers
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.layers import walk_files
from manor.vagga.image_store.oci_layout import Layout
from manor.vagga.inputs import archives, layer_split
from manor.vagga.steps.image import _split_layer
from tests.vagga.dockerfiles.project import write_project
from tests.vagga.oci_images import layer as tar_of
from tests.vagga.oci_images import write_layout

PACKAGES = "app/.venv/site-packages"


def member(name, kind=tarfile.REGTYPE, **fields):
    info = tarfile.TarInfo(name)
    info.type, info.mode, info.uid, info.gid = kind, 0o750, os.getuid(), os.getgid()
    for field, value in fields.items():
        setattr(info, field, value)
    return info


def write_archive(path, now, *more, library=b"library"):
    """What has the time `now` was written after the code was copied."""
    chance = random.Random(1)
    members = [member(name, tarfile.DIRTYPE, mtime=now) for name in ("app", "app/.venv", PACKAGES)]
    for package in range(110):
        members.append(member(f"{PACKAGES}/{package}", tarfile.DIRTYPE, mtime=chance.randrange(100, 110)))
        members += [member(f"{PACKAGES}/{package}/{name}", mtime=chance.randrange(100, 110)) for name in range(10)]
    members += [member(name, mtime=now) for name in ("app/code.py", f"{PACKAGES}/app.pth", f"{PACKAGES}/7/patched")]
    members.append(member(f"{PACKAGES}/1/hard", tarfile.LNKTYPE, linkname="app/code.py"))
    members.append(member("app/hard", tarfile.LNKTYPE, linkname=f"{PACKAGES}/2/2"))
    members.append(member(f"{PACKAGES}/3/soft", tarfile.SYMTYPE, linkname="../2"))
    with tarfile.open(path, "w") as archive:
        for info in (*members, *more):
            content = str(now).encode() if info.mtime == now else library
            info.size = len(content) * info.isreg()
            archive.addfile(info, io.BytesIO(content))
    return path


def listing(root):
    return {
        name: (status.st_mode, status.st_nlink, status.st_mtime, (root / name).is_file() and (root / name).read_bytes())
        for name, status in walk_files(root)
    }


def test_both_parts_give_the_files_of_the_whole(tmp_path):
    layer = write_archive(tmp_path / "layer", 200)
    split = layer_split.split_layer(layer)
    for name, parts in {"whole": [None], "split": [split.dependencies, split.rest]}.items():
        (tmp_path / name).mkdir()
        for part in parts:
            archives.unpack(layer, tmp_path / name, keep_owners=True, whiteouts=True, only=part)
    assert listing(tmp_path / "split") == listing(tmp_path / "whole")
    assert len(split.rest) == 12


def test_the_digest_follows_the_dependencies_and_not_the_code(tmp_path):
    def digest(*arguments, **options):
        return layer_split.split_layer(write_archive(tmp_path / "layer", *arguments, **options)).digest

    assert digest(200) == digest(300) != digest(300, library=b"Library")
    changes = [{}, {"mode": 0o4755}, {"uid": 4242}, {"mtime": 1}, {"pax_headers": {"SCHILY.xattr.user.a": "b"}}]
    assert len({digest(200, member(f"{PACKAGES}/x", **change)) for change in changes}) == len(changes)


@pytest.mark.parametrize("size", [1, CHUNK_BYTES, CHUNK_BYTES + 1])
def test_the_digest_covers_the_last_byte_of_a_file(tmp_path, size):
    def digest(last_byte):
        with tarfile.open(write_archive(tmp_path / "layer", 200), "a") as archive:
            archive.addfile(member(f"{PACKAGES}/x", size=size), io.BytesIO(last_byte.rjust(size)))
        return layer_split.split_layer(tmp_path / "layer").digest

    assert digest(b"a") == digest(b"a") != digest(b"b")


@pytest.mark.parametrize("damaged", [b"library", b"200\0\0", b"app/code.py"], ids=["dependency", "code", "header"])
def test_a_layer_that_does_not_match_its_digest_gives_no_parts(tmp_path, damaged):
    content = write_archive(tmp_path / "layer", 200).read_bytes()
    layer = tmp_path / hashlib.sha256(content).hexdigest()
    layer.write_bytes(content.replace(damaged, damaged[::-1], 1))
    with pytest.raises(PreparationError, match=r"layer 1 of 1 .* does not match its digest"):
        _split_layer(Layout([layer], []), 0)


@pytest.mark.parametrize("length", [None, 1000], ids=["other content", "truncated"])
def test_a_download_must_match_the_layer_that_it_replaces(tmp_path, length):
    diff_id = hashlib.sha256(write_archive(tmp_path / "layer", 200).read_bytes()).hexdigest()
    content = gzip.compress(write_archive(tmp_path / "layer", 300).read_bytes())[:length]
    layer = tmp_path / hashlib.sha256(content).hexdigest()
    layer.write_bytes(content)
    with pytest.raises(PreparationError, match="does not match its digest"):
        _split_layer(Layout([layer], [], diff_ids={layer: diff_id}), 0)


@pytest.mark.parametrize("name", ["app/.wh..wh..opq", "app/code.py", f"{PACKAGES}/3/soft/through", "app/../x"])
def test_a_layer_whose_order_matters_stays_whole(tmp_path, name):
    assert layer_split.split_layer(write_archive(tmp_path / "layer", 200, member(name))) is None


@pytest.mark.system
@pytest.mark.slow
def test_a_change_of_the_code_keeps_the_layer_of_its_dependencies(project):
    write_project(project.root)
    dockerfile = f"""
        FROM oci:base AS build
        RUN mkdir -p /{PACKAGES} && for n in $(busybox seq 1100); do echo $n > /{PACKAGES}/$n; done
        COPY one.txt /app/
        FROM oci:base
        COPY --from=build --chown=app /app /app
    """
    project.write("app/Dockerfile", dockerfile)
    project.config("containers: { c: { layered: true, setup: [!Dockerfile app/Dockerfile] } }")

    def layers(code):
        project.write("app/one.txt", code)
        project.out("_build", "--layered", "--builder=buildah", "c")
        return [project.root / ".vagga/.roots" / name / "root" for name in shared_layers(project.image("c"))]

    dependencies, _ = layers("first")
    assert layers("second")[0] == dependencies
    assert (layers("first")[1] / "app/one.txt").read_text() == "first"
    assert (dependencies / PACKAGES / "1").stat().st_uid == (layers("first")[1] / "app").stat().st_uid != 0


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.usefixtures("build")  # for each version of buildah
def test_a_gzipped_base_is_not_exported_and_gives_the_same_image(project, tmp_path):
    repeated = tar_of("again")
    sparse = tar_of(("lastlog", bytes(16 << 20), 0o644, 0))
    layers = [repeated, write_archive(tmp_path / "layer", 200).read_bytes(), sparse, repeated]
    project.write("base/Dockerfile", "FROM oci:layout\nENV A=1\n")
    project.write("app/Dockerfile", "FROM built\nENV B=2\n")
    step = "!Dockerfile { context: app, built-contexts: { built: !Dockerfile { context: base } } }"
    project.config(f"containers: {{ c: {{ layered: true, setup: [{step}] }} }}")

    def build(is_gzipped):
        write_layout(project.root / "layout", layers, is_gzipped=is_gzipped)
        return project.out("_build", "--layered", "--force", "--builder=buildah", "c")

    assert build(is_gzipped=False) == build(is_gzipped=True)
    assert len(shared_layers(project.image("c"))) == 2
    caches = project.root / ".vagga/.cache/buildah"
    assert list(caches.glob("*/data/export/blobs/sha256/*")) == []
    assert [path.stat().st_blocks < 100 for path in caches.glob("*/data/storage/overlay/*/diff/lastlog")] == [True] * 2
