"""Which files of a service's releases the ingress serves itself, and for how long."""

import os
import time

import pytest
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.image_delivery.layers import LAYER_FILE, LayerFile
from manor.ingress.asset_store import AssetStore, StoredAsset, find_stores, list_assets
from manor.model.ingress import assets
from manor.model.ingress.assets import AssetSource, parse_assets, route_directory
from manor.model.ingress.routes import parse_domain

DAY_S = 86_400
ROUTE = route_directory(parse_domain("shop.test:80"), "shop.test")


class Site:
    def __init__(self, directory):
        self.images = directory / "images"
        self.served = directory / "assets/shop/web"
        self.store = AssetStore(self.served)

    def release(self, name, files, setting="/app/static:/static"):
        for path, text in files.items():
            file = self.images / name / "app/static" / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        return AssetSource(name, setting, entry=f"web-{name}")

    def run(self, *sources):
        """Follow these releases, each of which sends what its image has."""
        self.store.follow(sources)
        for source in sources:
            for path in list_assets(self.images, source):
                content = (self.images / source.image / "app" / path).read_bytes()
                self.store.collect(source, f"{ROUTE}/{path}", content)
        self.store.settle()
        return self.kept()

    def kept(self):
        return {path.removeprefix(f"{ROUTE}/"): (self.served / path).read_text() for path in self.store.list_stored()}

    def age(self, days):
        for file in {path.stat().st_ino: path for path in self.served.parent.rglob("*.js")}.values():
            os.utime(file, (0, file.stat().st_mtime - days * DAY_S))


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def replaced(source):
    return replace(source, fate="replaced")


def withdrawn(source):
    return replace(source, fate="withdrawn")


def test_the_files_of_a_replaced_release_are_served_unless_the_running_one_has_sent_its_own(site):
    first = site.release("v1", {"one.json": "1", "logo.svg": "old"})
    second = site.release("v2", {"js/two.js": "2", "logo.svg": "new"})
    assert site.run(first) == {}
    assert site.run(replaced(first), second) == {"static/one.json": "1", "static/logo.svg": "old"}
    assert site.run(second) == {"static/one.json": "1"}


def test_a_rollback_keeps_only_code(site):
    first, third = site.release("v1", {"one.js": "1"}), site.release("v3", {})
    second = site.release("v2", {"two.js": "2", "two.js.map": "source", "leak.json": "key", "scan.png": "passport"})
    site.run(second)
    assert len(site.run(replaced(second), third)) == 4
    site.run(second, withdrawn(third))
    assert site.run(first, withdrawn(second)) == site.run(first) == {"static/two.js": "2"}


def test_a_file_stays_for_a_week_after_its_release_whatever_becomes_of_the_image(site):
    first, second = site.release("v1", {"one.js": "1"}), site.release("v2", {"two.js": "2"})
    site.run(replaced(first), second)
    site.age(30)
    site.store.settle()
    assert list(site.kept()) == ["static/one.js"], "a canary may take any time"
    (site.images / "v1").rename(site.images / "gone")
    site.run(second)
    site.store = AssetStore(site.served)
    site.age(6.9)
    assert site.run(second) == {"static/one.js": "1"}
    site.age(0.2)
    assert site.run(second) == {}


def test_a_node_that_was_down_during_the_update_keeps_the_earlier_code(site):
    site.run(site.release("v1", {"one.js": "1", "perhaps-withdrawn.json": ""}))
    site.store = AssetStore(site.served)
    assert site.run(site.release("v2", {"two.js": "2"})) == {"static/one.js": "1"}


def test_of_two_files_with_one_name_the_later_is_kept(site):
    for number, files in enumerate([{"a.js": "1", "b.js": "file"}, {"c.js": ""}, {"a.js": "3", "b.js/d.js": "inside"}]):
        site.run(site.release(f"v{number}", files))
    served = site.run(site.release("v4", {"c.js": ""}))
    assert served == {"static/a.js": "3", "static/b.js/d.js": "inside"}


def test_the_oldest_files_go_first_and_too_large_a_release_is_refused(site, monkeypatch):
    monkeypatch.setattr(assets, "SERVICE_BYTES_MAX", 12)
    for number in range(5):
        site.age(1)
        served = site.run(site.release(f"v{number}", {f"{number}.js": "four"}))
    assert sorted(served) == ["static/2.js", "static/3.js"]
    with pytest.raises(ManorError, match="name only the directory of hashed files"):
        site.run(site.release("large", {"a.js": "too long"}))


def test_routes_that_got_the_same_file_count_once_against_the_limit(site, monkeypatch):
    monkeypatch.setattr(assets, "SERVICE_BYTES_MAX", 8)
    first = site.release("v1", {})
    site.store.follow([first])
    sent = {"a/x.js": b"same", "b/x.js": b"same", "c/x.js": b"else"}
    assert [site.store.collect(first, path, content, 4) for path, content in sent.items()] == [4, 0, 4]
    site.store.collect(first, "d/x.js", b"large", 4)
    site.store.follow([site.release("v2", {})])
    site.store.add("e/x.js", b"same", time.time())
    assert site.run(site.release("v2", {})) == {"a/x.js": "same", "b/x.js": "same", "c/x.js": "else", "e/x.js": "same"}


def test_neither_links_nor_pages_nor_hidden_files_are_requested(site, tmp_path):
    first = site.release("v1", {"a.js": "", "index.php": "", "index.html": "", ".vite/manifest.json": ""})
    (site.images / "v1/app/secrets.json").write_text("secret")
    (site.images / "v1/app/static/link.json").symlink_to("../secrets.json")
    (site.images / "v1/app/static/up").symlink_to("..")
    (site.images / "v1/app/host").symlink_to(site.images / "v1/app/static")
    assert list_assets(site.images, first) == ["static/a.js"]
    assert list_assets(site.images, AssetSource("v1", "/app/host:/host")) == []
    with pytest.raises(ManorError, match="not a valid image name"):
        list_assets(site.images, AssetSource("../images/v1", "/app/host:/host"))
    with pytest.raises(FileNotFoundError):
        site.store.read("../.web.json")


def test_layers_are_merged(site):
    site.release("base", {"kept.js": "base", "changed.js": "base", "deleted.js": "", "gone/a.js": ""})
    top = site.release("top", {"changed.js": "top"}, "/link:/")
    (site.images / "top/link").symlink_to("/app/static")
    deleted = frozenset({b"app/static/deleted.js", b"app/static/gone"})
    (site.images / "top" / LAYER_FILE).write_bytes(bytes(LayerFile(("base",), deleted)))
    assert list_assets(site.images, top) == ["changed.js", "kept.js"]


def test_another_node_adds_only_current_assets_that_no_running_release_has(site):
    site.run(site.release("v1", {"one.js": "1"}))
    now = StoredAsset(time.time(), 1)
    offered = dict.fromkeys([f"{ROUTE}/static/one.js", "static/zero.js", "../other/a.js", "/etc/a.js"], now)
    offered["static/expired.js"] = StoredAsset(time.time() - 8 * DAY_S, 1)
    assert site.store.find_missing(offered) == ["static/zero.js"]


def test_a_store_is_found_again_and_removed_whole(site):
    site.run(site.release("v1", {"one.js": "1"}))
    root = site.served.parent.parent
    assert find_stores(root) == {"shop/web"}
    site.run(site.release("v2", {}))
    site.store.remove()
    assert not list(root.iterdir())


def test_the_setting_has_a_directory_and_a_path():
    assert parse_assets("/app/.next/static/:/_next/static/") == ("/app/.next/static", "/_next/static")
    assert parse_assets("/my site:/") == ("/my site", "")
    for text in ("/app/static", "static:/static", "/app:static", "/app:", "/:/", "/a/..:/a", "/a:/..", "/a:/b\n"):
        with pytest.raises(ValueError, match="write both from `/`"):
            parse_assets(text)


def test_a_file_that_the_new_release_refuses_goes_with_the_old_release_and_is_not_fetched_again(site):
    first, second = site.release("v1", {"a.js": "1", "a.js.map": "1"}), site.release("v2", {"b.js": "2"})
    site.run(replaced(first), second)
    site.store.refuse(second, f"{ROUTE}/static/a.js.map")
    assert "static/a.js.map" in site.kept()
    assert list(site.run(second)) == ["static/a.js"]
    assert site.store.find_missing({f"{ROUTE}/static/a.js.map": StoredAsset(time.time(), 1)}) == []
