"""A node's stores of assets follow the schedule."""

import asyncio
import errno
from types import SimpleNamespace

import msgspec
import pytest

from manor.model.ingress.assets import AssetSource, sources_digest
from manor.model.schedule_parts import Schedule
from manor.verwalter.images.assets import AssetKeeper
from manor.verwalter.ingress.asset_store import AssetStore
from tests.verwalter.ingress.test_asset_store import Site


class Node(Site):
    def __init__(self, directory):
        super().__init__(directory)
        alone = SimpleNamespace(membership=SimpleNamespace(known=(), responsive=()))
        images = SimpleNamespace(place=lambda _: SimpleNamespace(image_dir=self.images))
        self.keeper = AssetKeeper(directory / "assets", alone, None, images)

    def want(self, *sources, draining=()):
        service = {"sandbox": "shop", "backends": {"a": {"draining": dict.fromkeys(draining, 1)}}}
        role = {"asset_sources": {"web": msgspec.to_builtins(list(sources))}}
        self.keeper.want(Schedule({"roles": {"shop": role}, "network": {"services": {"shop/web": service}}}))

    async def until(self, is_met):
        async with asyncio.timeout(60):
            while not is_met():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def follow(self, *sources, **options):
        self.want(*sources, **options)
        await self.until(lambda: self.keeper.digests.get("shop/web") == sources_digest(sources))
        return sorted(self.store.list_stored())

    def play(self, scenario):
        async def main():
            task = asyncio.create_task(self.keeper.run())
            await scenario()
            assert not task.done()

        asyncio.run(main())


def test_a_release_runs_until_it_has_drained_and_its_files_go_with_its_protection(tmp_path):
    node = Node(tmp_path)
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {"two.js": "2"})

    async def scenario():
        assert await node.follow(first, second) == ["static/one.js", "static/two.js"]
        assert await node.follow(second, draining=["web-a"]) == ["static/one.js", "static/two.js"]
        node.want(second)
        await node.until(lambda: list(node.store.list_stored()) == ["static/one.js"])
        protected = msgspec.structs.replace(second, protection=1)
        assert await node.follow(protected) == ["static/one.js"], "it was public"
        node.want(AssetSource("not-delivered-yet", second.setting, protection=2))
        await node.until(lambda: not node.served.exists())

    node.play(scenario)


@pytest.mark.parametrize("change", [{"setting": "/app/static/js:/static/js"}, {"protection": 0}, {"protection": 2}])
def test_nothing_is_kept_from_a_release_with_another_directory_or_protection(tmp_path, change):
    node = Node(tmp_path)
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {"config.json": "private", "js/A.JS": "2"})
    first, second = (msgspec.structs.replace(source, protection=1) for source in (first, second))

    async def scenario():
        assert await node.follow(first, second) == ["static/config.json", "static/js/A.JS", "static/one.js"]
        assert await node.follow(msgspec.structs.replace(second, **change), draining=["web-a"]) == []

    node.play(scenario)


def test_a_full_disk_is_reported_and_delays_no_update(tmp_path, monkeypatch):
    node = Node(tmp_path)
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {"two.js": "2"})
    attempts = []

    def fail(*_):
        attempts.append(None)
        raise OSError(errno.ENOSPC, "No space left on device")

    async def scenario():
        await node.follow(first)
        await node.until(lambda: attempts)
        await asyncio.sleep(0.5)
        assert len(attempts) <= 2, "it is not tried in a loop"
        await node.follow(first, second)
        assert node.keeper.faults["shop/web"].text == "shop/web: cannot keep its assets: No space left on device"

    monkeypatch.setattr(AssetStore, "settle", fail)
    monkeypatch.setattr(AssetStore, "_write", fail)
    node.play(scenario)
