"""What vagga gives to Docker's builder and takes from its classic store, with a scripted engine."""

import hashlib
import json
import os
from pathlib import Path

import pytest

from manor.vagga import errors
from manor.vagga.builder_choice import BuilderKind
from manor.vagga.image_store.oci_layout import BLOBS, read_layout
from manor.vagga.inputs import docker_engine
from manor.vagga.inputs.downloads import Fetcher
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.settings import Settings
from manor.vagga.steps.dockerfile import Dockerfile
from tests.vagga.oci_images import layer

DOCKER = """#!/bin/sh
cd "$(dirname "$0")"
case "$1 $2" in
version*) echo linux ;;
"buildx build") for context; do :; done; cat "$context/site.txt" && basename "$context" > context-name ;;
save*) cat saved.tar ;;
esac
"""


@pytest.fixture
def build(tmp_path, monkeypatch):
    (tmp_path / "docker").write_text(DOCKER)
    (tmp_path / "docker").chmod(0o755)
    (tmp_path / "cache").mkdir()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def build(project="shop", layers=(b"base",), force=False, **step):
        """Return the name of the context, and the inode of each layer's file."""
        for directory in (".", "a/app", "b/app"):
            (tmp_path / project / directory).mkdir(parents=True, exist_ok=True)
            (tmp_path / project / directory / "site.txt").write_text(project)
        blobs = {f"{BLOBS}/{hashlib.sha256(content).hexdigest()}": content for content in (b"{}", *layers)}
        config, *names = blobs
        members = blobs | {"manifest.json": json.dumps([{"Config": config, "Layers": names}]).encode()}
        (tmp_path / "saved.tar").write_bytes(layer(*((name, content, 0o644, 0) for name, content in members.items())))
        files = ProjectFiles(tmp_path / project)
        fetcher = Fetcher(files, Settings(), tmp_path / "cache", builder=BuilderKind.DOCKER, force=force)
        with fetcher.held:
            image = read_layout(Path(Dockerfile(text="FROM scratch\nCOPY . /", **step).fetch(fetcher)["image"]))
            assert [file.read_bytes() for file in image.layers] == list(layers)
            return (tmp_path / "context-name").read_text(), [file.stat().st_ino for file in image.layers]

    return build


def test_each_directory_has_a_context_name_of_its_own_that_stays(build):
    cases = [
        {},
        {"project": "blog"},
        {"context": "a/app"},
        {"context": "b/app"},
        {"contexts": {"more": "a/app"}},
        {"contexts": {"more": "b/app"}},
    ]
    names = [build(**case)[0] for case in cases]
    assert len(set(names)) == len(cases)
    assert build(args={"COMMIT": "2"})[0] == names[0]


def test_only_new_layers_of_a_saved_image_are_written(build, tmp_path):
    def kept():
        return {blob.read_bytes(): blob for blob in tmp_path.glob(f"cache/docker-exports/*/layout/{BLOBS}/*")}

    _, (base, _) = build(layers=[b"base", b"1"])
    os.link(kept()[b"base"], tmp_path / "held")  # so that its inode is not reused
    assert build(layers=[b"base", b"2"])[1][0] == base
    assert kept().keys() == {b"{}", b"base", b"2"}
    kept()[b"base"].write_bytes(b"damaged")
    assert build(layers=[b"base", b"2"], force=True)[1][0] != base


def test_a_user_is_told_once_how_to_avoid_a_slow_export(build, monkeypatch, capsys):
    said = []
    for slow_s in (3600, 0, 0):
        monkeypatch.setattr(docker_engine, "_SLOW_EXPORT_S", slow_s)
        monkeypatch.setattr(errors, "_warned", set())
        build()
        said.append("`--builder buildah`" in capsys.readouterr().err)
    assert said == [False, True, False]
