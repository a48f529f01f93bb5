"""A deployment hands a service's writable layers over exactly when Docker would keep its containers."""

import json
import shutil
from pathlib import Path

import pytest

from manor import cli
from manor.deploy.compose import encryption
from manor.deploy.deployment.assemble import compose_project
from manor.deploy.deployment.assemble.layer_keys import _LayerDigests
from manor.image_delivery.layers import LAYER_FILE, LayerFile
from manor.model.release import ReleaseSpec
from manor.model.rules.releases import declared_role
from manor.model.rules.role import daemon_setup
from manor.vagga.image_store.location import find_store
from tests.compatibility.test_stored_releases import build_without_vagga, digest, node, write_files  # noqa: F401

COMPOSE = """
name: shop
services:
  web:
    image: web:1
    environment: {MODE: a}
    volumes: ["./conf:/conf:ro", {type: volume, target: /cache}]
    secrets: [token]
    expose: [8000]
secrets: {token: {file: token}}
"""
FILES = {"compose.yaml": COMPOSE, "token": "one", "conf/logo.png": "logo"}


def edited(old, new):
    assert old in COMPOSE
    return {"compose.yaml": COMPOSE.replace(old, new)}


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        ({"token": "two"}, True),
        (edited("    expose", "    deploy: {replicas: 2}\n    expose"), True),
        (edited("MODE: a", "MODE: b"), False),
        (edited("/conf:ro", "/etc/conf:ro"), False),
        (edited("web:1", "postgres:17"), False),
    ],
)
def test_only_a_change_of_its_own_image_or_settings_gives_a_service_new_layers(
    node,  # noqa: F811
    monkeypatch,
    tmp_path,
    change,
    is_kept,
):
    monkeypatch.setattr(encryption, "encrypt_secret", lambda _key, _role, value: digest(value.hex()))
    setups = []
    for version, files in (("v1", FILES), ("v2", FILES | change)):
        (checkout := tmp_path / version).mkdir()
        monkeypatch.chdir(checkout)
        write_files(Path(), files)
        assert cli.main(["deploy", "--no-follow", "--yes", "--version", version]) == 0
        release = ReleaseSpec.read(node.releases.metadata("shop", version))
        declared = declared_role(release.role, release.daemons, release.commands)
        setups.append(daemon_setup(release.daemons["web"], declared.daemons["web"]))
    old, new = setups
    assert old.image != new.image and old.layer_key and new.layer_key
    assert (old.layer_key == new.layer_key) == is_kept


def deploy_from_clone(cluster, monkeypatch, checkout, *options, files=FILES):
    checkout.mkdir()
    monkeypatch.chdir(checkout)
    write_files(Path(), files)
    assert cli.main(["deploy", "--no-follow", "--yes", "--version", checkout.name, *options]) == 0
    return ReleaseSpec.read(cluster.releases.metadata("shop", checkout.name)).daemons["web"]


@pytest.mark.parametrize(("change", "is_kept"), [({}, True), (edited("web:1", "postgres:17"), False)])
def test_a_rotation_of_the_keys_keeps_the_layers(node, monkeypatch, tmp_path, change, is_kept):  # noqa: F811
    old = deploy_from_clone(node, monkeypatch, tmp_path / "v1")
    fingerprint = encryption.Encryptor.fingerprint
    monkeypatch.setattr(encryption.Encryptor, "fingerprint", lambda *words: digest(fingerprint(*words))[:32])
    monkeypatch.setattr(encryption, "encrypt_secret", lambda *_: "another ciphertext")
    new = deploy_from_clone(node, monkeypatch, tmp_path / "v2", files=FILES | change)
    assert old.image != new.image
    assert (old.layer_key == new.layer_key) == is_kept


@pytest.mark.parametrize(("change", "is_kept"), [({"token": "two"}, True), (edited("web:1", "postgres:17"), False)])
def test_a_release_without_digests_hands_its_layers_on(node, monkeypatch, tmp_path, change, is_kept):  # noqa: F811
    """With the same key, a rollback to that release keeps them too."""
    monkeypatch.setattr(encryption, "encrypt_secret", lambda _key, _role, value: digest(value.hex()))
    with monkeypatch.context() as earlier:
        earlier.setattr(compose_project, "record_container_digests", lambda *arguments: arguments[3])
        old = deploy_from_clone(node, monkeypatch, tmp_path / "v1")
    write_files(Path(), change)

    def build(options, directory, *rest):
        """vagga deletes the images that it replaces."""
        shutil.rmtree(find_store(directory) / ".roots" / old.image, ignore_errors=True)
        build_without_vagga(options, directory, *rest)

    monkeypatch.setattr(compose_project, "build_role_images", build)
    assert cli.main(["deploy", "--dry-run", "--yes"]) == 0
    assert cli.main(["deploy", "--no-follow", "--yes", "--version", "v2"]) == 0
    new = ReleaseSpec.read(node.releases.metadata("shop", "v2")).daemons["web"]
    assert old.layer_key is None and old.image != new.image
    assert (new.layer_key == old.image) == is_kept


@pytest.mark.parametrize(
    ("inputs", "options", "is_kept"),
    [(("a", "a"), [], True), (("a", "b"), [], False), (("", ""), [], False), (("a", "a"), ["--pull"], False)],
)
def test_another_build_of_the_same_inputs_keeps_the_layers(node, monkeypatch, tmp_path, inputs, options, is_kept):  # noqa: F811
    def build(build_options, directory, *rest):
        """Each checkout has other mounted files, and its `RUN` gives another result."""
        build_without_vagga(build_options, directory, *rest)
        version, link = Path.cwd().name, find_store(directory) / "shop-web"
        image = link.resolve().parent
        index = (image / "files").read_text() + f"f 644 0:0 1 0 {digest(version)} - built\n"
        meta = {"source_digest": version, "base_source_digest": inputs[version == "v2"]}
        write_files(image, {"files": index, "meta.json": json.dumps(meta)})
        link.unlink()
        link.symlink_to(image.rename(image.with_name(f"shop-web.{digest(version)[:8]}")) / "root")

    monkeypatch.setattr(compose_project, "build_role_images", build)
    old = deploy_from_clone(node, monkeypatch, tmp_path / "v1")
    new = deploy_from_clone(node, monkeypatch, tmp_path / "v2", *options)
    assert old.image != new.image and old.container_digest != new.container_digest
    assert (old.layer_key == new.layer_key) == is_kept


def test_an_image_that_is_built_again_is_the_same_unless_more_than_its_times_differ(tmp_path):
    def digest_of(name, mode="0644", time=1, content="aa", mounted="bb"):
        layers = {
            f"shared.layer.{name}1": f"d 0755 0:0 0 {time} - - .\nf {mode} 0:0 2 {time} {content} - app\n",
            f"shared.layer.{name}2": f"d 0755 0:0 0 1 - - .manor/mounts\nf 0644 0:0 2 1 {mounted} - .manor/mounts/0\n",
        }
        write_files(tmp_path, {f"{layer}/files": index for layer, index in layers.items()})
        write_files(tmp_path, {f"{name}/root/{LAYER_FILE}": bytes(LayerFile(tuple(layers))).decode()})
        return _LayerDigests(tmp_path).of_image(tmp_path / name / "root")

    assert digest_of("a") == digest_of("b", time=2, mounted="cc")
    assert len({digest_of("a"), digest_of("c", content="ab"), digest_of("d", mode="0755")}) == 3


def test_a_layers_index_is_read_once_and_its_digest_is_kept_while_it_is_used(tmp_path):
    def deploy(layer, index):
        write_files(tmp_path, {f"{layer}/files": index, f"app/root/{LAYER_FILE}": bytes(LayerFile((layer,))).decode()})
        layers = _LayerDigests(tmp_path)
        found = layers.of_image(tmp_path / "app/root")
        layers.save()
        return found

    first = deploy("a.1", "f 0644 0:0 2 1 aa - app\n")
    assert deploy("a.1", "f 0644 0:0 2 1 ab - app\n") == first
    second = deploy("a.2", "f 0644 0:0 2 1 ab - app\n")
    assert second != first
    assert json.loads((tmp_path / "layer-digests.json").read_text()) == {"a.2": second}
