"""Deleting one node's copy of a volume deletes nothing in the pool."""

from types import SimpleNamespace

import pytest

from manor.cli import volumes
from manor.config.errors import ManorError


@pytest.mark.parametrize("pinned_to", [None, "a"])
def test_the_last_copy_on_a_node_does_not_take_an_image_along(monkeypatch, pinned_to):
    images = {"blog+data+00000000": 1, "shop+data+11111111": 1}
    monkeypatch.setattr(volumes, "fetch_storage", lambda agent: SimpleNamespace(unused_images=images))
    command = volumes.Volumes(SimpleNamespace(schedule=dict, agent=SimpleNamespace(get=lambda path: {})))
    command._all["shop/data"] = volumes.VolumeInfo("shop/data", pinned_to, copies=[] if pinned_to else ["a"])
    with pytest.raises(ManorError, match=r"would also delete the image shop\+data\+11111111"):
        command.check_removal("shop/data", "a")
