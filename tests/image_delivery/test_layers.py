"""The file that names an image's lower layers. tests/system/test_layered_images.py runs such images."""

from types import SimpleNamespace

import pytest

from manor.image_delivery.layers import LAYER_FILE, LAYERS_MAX, LayerFile, find_named, read_layer_file
from manor.image_delivery.receiver import Place
from manor.model.delivery_errors import ImageMalformed
from manor.verwalter.images.store import ImageStore


def test_any_file_name_can_be_deleted(tmp_path):
    written = LayerFile(("b.1", "a.2"), frozenset({b"a b/\n\r%41\xff", b"below"}))
    (tmp_path / LAYER_FILE).write_bytes(bytes(written))
    assert read_layer_file(tmp_path) == written


@pytest.mark.parametrize(
    "lines",
    [
        "below ../other/app",
        "below .objects",
        "below /",
        "deleted ../x",
        "deleted %2E%2E/x",
        "deleted /x",
        "deleted",
        "x y",
        "below a\n" * LAYERS_MAX + "below a",
    ],
    ids=lambda text: text[:20],
)
def test_nothing_outside_the_image_directory_can_be_named(tmp_path, lines):
    (tmp_path / LAYER_FILE).write_text(f"manor-layer 1\n{lines}\n")
    with pytest.raises(ImageMalformed, match=f":{len(lines.splitlines()) + 1}:1: expected"):
        read_layer_file(tmp_path)


def test_a_node_that_was_down_fetches_an_image_and_then_its_layers(tmp_path):
    reporter = SimpleNamespace(lithos=SimpleNamespace(place=lambda _: Place(tmp_path)))
    store = ImageStore(SimpleNamespace(storage_dir=tmp_path, config_dir=tmp_path), lambda: reporter)
    store.scheduled = {"shop": ["web"]}
    assert store.missing() == [("shop", "web")]
    for name in ("web", "lowest"):
        (tmp_path / name).mkdir()
    (tmp_path / "web" / LAYER_FILE).write_bytes(bytes(LayerFile(("lowest", "code"))))
    assert store.missing() == [("shop", "code")]


def test_names_are_found_in_every_layer_and_through_the_images_own_symlinks(tmp_path):
    for file in ("base/usr/bin/mariadbd", "base/usr/bin/ls", "top/usr/bin/postgres", "top/opt/postgres"):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
    (tmp_path / "base/bin").symlink_to("/usr/bin")
    (tmp_path / "top" / LAYER_FILE).write_bytes(bytes(LayerFile(("base",))))
    found = find_named(tmp_path / "top", ["/missing", "/opt/postgres", "/bin"], {"mariadbd", "postgres", "sh"})
    assert found == {"/bin/mariadbd", "/bin/postgres"}
