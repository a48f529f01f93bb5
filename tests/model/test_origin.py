"""A release's origin is stored with it, and is no part of its identity."""

import msgspec
import pytest

from manor.deploy.client.push import encode_release
from manor.image_delivery.releases import Releases
from manor.model.delivery_errors import NameTaken
from manor.model.origin import Origin

WEB = {"daemons": {"web": {"image": "web.1"}}}
ANN = Origin(deployer="ann", deployed_at=1_798_000_000_000, commit="1" * 40, subject="null", branch="1e3")


def release(origin, content=WEB):
    return encode_release(content | {"origin": msgspec.to_builtins(origin)})


def test_the_same_release_from_another_deployer_keeps_its_first_origin(tmp_path):
    releases = Releases(tmp_path)
    releases.put("shop", "v1", release(ANN))
    releases.put("shop", "v1", release(Origin(deployer="bob", deployed_at=2)))
    releases.put("shop", "v2", encode_release(WEB))
    assert releases.holds("shop", "v1", encode_release(WEB)) and releases.holds("shop", "v2", release(ANN))
    assert releases.origins("shop") == {"v1": ANN, "v2": None}
    assert releases.origins("..") == releases.origins("other") == {}
    with pytest.raises(NameTaken):
        releases.put("shop", "v1", release(ANN, {"daemons": {}}))


def test_a_users_own_key_named_origin_is_content(tmp_path):
    releases = Releases(tmp_path)
    releases.put("shop", "v1", release("eu-west"))
    assert releases.origins("shop") == {"v1": None}
    with pytest.raises(NameTaken):
        releases.put("shop", "v1", release("us-east"))
