"""The layout that builders export to."""

import shutil

import pytest

from manor.config.errors import ManorError
from manor.vagga.image_store.kept_layout import KeptLayout
from manor.vagga.image_store.oci_layout import BLOBS, read_layout
from tests.vagga.oci_images import write_layout


def export(directory, name, layers, *, is_fresh=False):
    """Return the image, and which of its layers are new."""
    layout = KeptLayout(directory / "kept", is_fresh=is_fresh)
    write_layout(directory / f"{name}-built", layers, Env=[f"NAME={name}"])
    shutil.copytree(directory / f"{name}-built", layout.directory, dirs_exist_ok=True)
    new = layout.take_image(None, directory / name)
    image = read_layout(directory / name)
    return image, [layer in new for layer in image.layers]


def test_only_the_last_build_is_kept_and_earlier_images_stay_whole(tmp_path):
    first, _ = export(tmp_path, "first", [b"base", b"1"])
    second, are_new = export(tmp_path, "second", [b"base", b"2"])
    assert (are_new, second.environ) == ([False, True], ["NAME=second"])
    assert [(tmp_path / "kept" / BLOBS / layer.name).exists() for layer in first.layers] == [True, False]
    assert all(layer.exists() for layer in first.layers)
    assert export(tmp_path, "third", [b"base", b"2"], is_fresh=True)[1] == [True, True]


def test_a_builder_cannot_be_led_outside_by_a_symlink(tmp_path):
    (kept := tmp_path / "kept").mkdir()
    for name in ("ingest", "index.json"):
        (kept / name).symlink_to(tmp_path)
    KeptLayout(kept, is_fresh=False)
    assert list(kept.iterdir()) == []
    (kept / "blobs").symlink_to(tmp_path)
    with pytest.raises(ManorError, match="blobs"):
        KeptLayout(kept, is_fresh=False)


def test_a_failed_builds_placeholder_is_not_taken_for_a_layer(tmp_path):
    KeptLayout(tmp_path, is_fresh=False).skip_layers({"a" * 64: tmp_path / "download"})
    assert [blob.name for blob in (tmp_path / BLOBS).iterdir()] == ["a" * 64]
    KeptLayout(tmp_path, is_fresh=False)
    assert list((tmp_path / BLOBS).iterdir()) == []
