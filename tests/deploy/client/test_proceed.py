"""`manor proceed` against the real scheduler."""

import pytest

from tests.deploy.client.troubled_cluster import RELEASE, TroubledCluster

STEPS = "steps: [{share: 25%, hold: manual}, {share: 50%, hold: manual}]"


@pytest.fixture
def shop(tmp_path, monkeypatch, capsys):
    """An update of four instances waits at its first hold."""
    shop = TroubledCluster(tmp_path, monkeypatch, capsys)
    release = RELEASE.replace("up-timeout: 1000", STEPS).replace("app: {", "app: {instances: 4, ")
    for _ in range(2):
        shop.build()
        (tmp_path / "release.yaml").write_text(release)
        assert shop.manor("deploy --no-build --no-follow") == 0, shop.output
        shop.advance(60)
    return shop


def step(shop):
    update = shop.view().project("shop").update
    return update and update.step


def test_each_call_ends_one_hold(shop):
    assert step(shop) == "share 25%"
    for following in ("share 50%", None):
        assert (shop.manor("proceed"), shop.output.strip()) == (0, "the update of shop proceeds")
        shop.advance(60)
        assert step(shop) == following
    assert shop.images() == {"image2"}
    assert (shop.manor("proceed"), shop.output.strip()) == (1, "manor proceed: shop: no update is running")


def test_a_repetition_does_not_skip_the_next_hold(shop):
    assert shop.manor("proceed") == 0
    assert shop.manor("proceed") == 1
    assert "not waiting at a `hold`" in shop.output
    shop.advance(60)
    assert step(shop) == "share 50%"


def test_a_paused_update_is_refused(shop):
    shop.play.act(role="shop", action="pause")
    shop.advance(5)
    assert shop.manor("proceed") == 1
    assert "the update is paused" in shop.output
    assert not shop.changes
