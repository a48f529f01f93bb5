"""A Compose project's store is in the user's cache, unless the checkout has one or needs one."""

import os
import shutil
from types import SimpleNamespace

import pytest

from manor.host.kernel import mounts
from manor.vagga.build.garbage_collection import abandoned_stores
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.location import create_compose_store, find_store
from manor.vagga.image_store.store import LAST_USE, locked
from tests.deploy.compose.test_local import manor, prepare  # noqa: F401

# ruff: noqa: F811


def mount(target, fstype, *options):
    return SimpleNamespace(target=str(target), fstype=fstype, options=options)


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(mounts, "read_mounts", lambda: [mount("/", "overlay"), mount(tmp_path, "ext4")])

    def checkout(path="shop"):
        (tmp_path / path).mkdir(parents=True)
        return tmp_path / path

    return checkout


def test_each_new_checkout_has_a_store_in_the_cache(checkout, tmp_path):
    root = checkout()
    assert find_store(root) == root / ".vagga"  # as for `vagga --file`
    store = create_compose_store(root)
    (tmp_path / "link").symlink_to(root)
    assert store.parent == tmp_path / "cache/vagga/projects" and os.listdir(root) == []
    assert store == find_store(root) == find_store(tmp_path / "link") == create_compose_store(root)
    assert create_compose_store(checkout("other/shop")) != store


@pytest.mark.parametrize("name", [".vagga/.gitignore", "vagga.yaml", "vagga.local.yaml"])
def test_an_existing_store_and_a_vagga_project_stay_in_the_checkout(checkout, name):
    root = checkout()
    (root / name).parent.mkdir(exist_ok=True)
    (root / name).touch()
    assert create_compose_store(root) == find_store(root) == root / ".vagga"


@pytest.mark.parametrize("kind", [("overlay",), ("nfs4",), ("fuse.sshfs",), ("ext4", "rw", "noexec")])
def test_a_cache_that_cannot_hold_images_is_not_used(checkout, tmp_path, monkeypatch, kind):
    monkeypatch.setattr(mounts, "read_mounts", lambda: [mount("/", "ext4"), mount(tmp_path / "cache", *kind)])
    root = checkout()
    assert create_compose_store(root) == root / ".vagga"


@pytest.mark.parametrize("cache", ["{root}/.cache", "relative"])
def test_a_cache_in_the_checkout_or_none_is_not_used(checkout, monkeypatch, cache):
    root = checkout()
    monkeypatch.setenv("XDG_CACHE_HOME", cache.format(root=root))
    assert create_compose_store(root) == root / ".vagga"


def test_a_link_in_place_of_the_store_is_refused(checkout, tmp_path):
    root = checkout()
    (root / ".vagga").symlink_to(tmp_path)
    with pytest.raises(PreparationError, match="is a symbolic link"):
        create_compose_store(root)


def test_a_store_is_abandoned_once_nothing_can_use_it(checkout, tmp_path):
    roots = {name: checkout(name) for name in ("kept \n", "deleted", "moved", "own", "running", "new", "interrupted")}
    stores = {name: create_compose_store(root) for name, root in roots.items()}
    roots["deleted"].rmdir()
    roots["moved"].rename(tmp_path / "elsewhere")
    (roots["own"] / ".vagga").mkdir()
    roots["running"].rmdir()
    (image := stores["running"] / ".roots/web.1").mkdir(parents=True)
    for name in ("new", "interrupted"):
        (stores[name] / "project").unlink()
    os.utime(stores["interrupted"], (0, 0))
    with locked(image / LAST_USE, shared=True):
        assert abandoned_stores() == [stores[name] for name in ("deleted", "interrupted", "moved", "own")]


def test_builds_leave_the_checkout_alone_and_clean_up_after_a_moved_one(users_project, prepare):
    project = prepare(users_project, "services: {job: {image: 'oci:image', user: app, command: busybox echo ran}}")
    before = sorted(os.listdir(project.root))
    assert manor(project, "up").stdout == "job | ran\n"
    [first] = project.home.glob(".cache/vagga/projects/*")
    assert sorted(os.listdir(project.root)) == before and os.listdir(first / ".roots")

    original, project.root = project.root, project.root.rename(project.root.with_name("moved"))
    try:
        assert manor(project, "up").stdout == "job | ran\n"
        [second] = project.home.glob(".cache/vagga/projects/*")
        assert second != first
        project.out("_clean", "--everything")
        assert not second.exists() and sorted(os.listdir(project.root)) == before
    finally:
        project.root = shutil.move(project.root, original)
