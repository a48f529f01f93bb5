"""File owners and modes: manifest version 2 and `.manor-attributes`."""

import asyncio
import os
import shutil

import pytest

from manor.deploy.client.push import Options, push
from manor.host.kernel.id_map import IdRange
from manor.http.client import Client
from manor.http.service import Service, start
from manor.image_delivery.attributes import ATTRIBUTES_FILE, read_attributes
from manor.image_delivery.manifest import build, parse
from manor.image_delivery.progress import LinesDisplay
from manor.model.delivery_errors import ImageMalformed
from manor.model.file_attributes import Attributes
from tests.image_delivery.test_receiver import Node

SPECIAL = {b"a key": Attributes(0o600, 0, 0), b"shared": Attributes(0o2775, 0, 0), b"tmp": Attributes(0o1777, 0, 0)}


@pytest.fixture
def root(tmp_path):
    modes = {"config/": 0o755, "shared/": 0o2775, "tmp/": 0o1777, "config/image.yaml": 0o644, "a key": 0o600}
    for name, mode in {"./": 0o755, **modes, "su": 0o4755}.items():
        path = tmp_path / "image" / name
        (path.mkdir if name.endswith("/") else path.touch)()
        path.chmod(mode)
    return tmp_path / "image"


def test_modes_reach_the_node_without_changing_shared_objects(root, tmp_path):
    manifest, set_id = build(root)
    assert manifest.text.startswith(b"manor-manifest 2\n")
    assert manifest.text.endswith(b"\nd tmp 1777 0:0\n")
    assert set_id == 1
    node = Node(tmp_path / "node")
    node.deliver(root)
    assert read_attributes(node.images / "app.1") == SPECIAL
    assert (node.images / "app.1/a key").stat().st_mode & 0o7777 == 0o644
    shutil.rmtree(tmp_path / "node/state")
    assert node.receiver.has("site", "app.1", manifest.id), "the tree alone determines the id"


def test_other_images_keep_version_1(root, tmp_path):
    (root / "config/image.yaml").unlink()
    assert build(root)[0].text.startswith(b"manor-manifest 1\n")
    node = Node(tmp_path / "node")
    node.deliver(root)
    assert not (node.images / "app.1" / ATTRIBUTES_FILE).exists()


@pytest.mark.system
def test_owners_are_those_inside_the_image(root):
    (root / "link").symlink_to("tmp")
    for name in ("tmp", "link"):
        os.lchown(root / name, 100_998, 100_041)
    id_map = (IdRange(0, 0, 1), IdRange(1, 100_000, 65_535))
    manifest, _ = build(root, uid_map=id_map, gid_map=id_map)
    owned = {b"tmp": Attributes(0o1777, 999, 42), b"link": Attributes(0o777, 999, 42)}
    assert parse(manifest.text).attributes == SPECIAL | owned
    with pytest.raises(ImageMalformed, match="link: is owned by 100998:100041; chown it"):
        build(root)


@pytest.mark.parametrize(
    "text",
    [
        "1\nd a 700 0:0",
        "3\nd a",
        "2\nd a",
        "2\nd a 755 0:0",
        "2\nd a 0700 0:0",
        "2\nd a 800 0:0",
        "2\nd a 700 65536:0",
        "2\nd a 700 0:-1",
        "2\nd a 700",
        f"2\nx a 1 {'0' * 64} 4755 1:1",
        f"2\nl {ATTRIBUTES_FILE} /etc/x 777 1:1",
    ],
)
def test_invalid_manifests_are_refused(text):
    with pytest.raises(ImageMalformed, match=r"manifest:\d:1: "):
        parse(f"manor-manifest {text}\n".encode())


@pytest.mark.parametrize("line", ["700 0:0 ../x", "700 0:0 /x", "700 0:0 %2E%2E", "700 0:0 a%00", "700 x", "x"])
def test_an_invalid_attributes_file_is_refused(tmp_path, line):
    (tmp_path / ATTRIBUTES_FILE).write_text(f"\ufeff700  1:1\tgood\r\n\n{line}\n")
    with pytest.raises(ImageMalformed, match=":3:1: expected"):
        read_attributes(tmp_path)


def dry_run(root, images):
    """Push against an API with three nodes."""

    async def run():
        service = Service(name="verwalter", version="1")
        node = {"report": {"id": "1", "hostname": "a", "at": 1, "sandboxes": {"site": {"images": images}}}}
        service.get("/v1/nodes", lambda _: dict.fromkeys("abc", node))
        service.get("/v1/status", lambda _: {"hostname": "a"})
        service.get("/v1/health", lambda _: {"ok": True})
        server = await start(service, "127.0.0.1", 0)
        try:
            options = Options(image=root, sandbox="site", name="app.1", dry_run=True)
            return await asyncio.to_thread(push, options, Client(f"127.0.0.1:{server.port}"), LinesDisplay())
        finally:
            await server.close()

    return asyncio.run(run())


def test_an_image_that_an_older_manor_delivered_keeps_its_id(root, capsys):
    old_id = build(root)[0].without_attributes().id
    assert dry_run(root, {"app.1": old_id}) == 0
    assert f"site/app.1 ({old_id[:8]}" in capsys.readouterr().out


def test_a_native_image_with_a_writable_root_gets_its_modes(root):
    (root / "config/image.yaml").rename(root / "config/web.yaml").write_text("writable_root: true\n")
    assert build(root)[0].attributes == SPECIAL
