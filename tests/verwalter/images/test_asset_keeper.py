"""A node keeps what the ready releases of the schedule send, and nothing else."""

import asyncio
import errno
import json
from ipaddress import IPv4Network
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from manor.ingress.asset_store import AssetStore
from manor.model.ingress.assets import AssetSource, sources_digest
from manor.model.network.service_map import ReleaseIp
from manor.model.schedule_parts import Schedule, ServiceBackend, ServicePart
from manor.verwalter.images.assets import AssetKeeper, _ready_number
from tests.ingress.test_asset_requests import routes, serving
from tests.ingress.test_asset_store import Site, replaced, withdrawn


class Node(Site):
    """The virtual IP with the number 1 leads to a server that has `responses`, and otherwise sends each path."""

    def __init__(self, directory):
        super().__init__(directory)
        alone = SimpleNamespace(membership=SimpleNamespace(known=(), responsive=()))
        images = SimpleNamespace(place=lambda _: SimpleNamespace(image_dir=self.images))
        self.keeper = AssetKeeper(directory / "assets", alone, None, images, lambda: IPv4Network("127.0.0.0/24"))
        self.responses = {}
        self.routes = None
        self.requested = []

    def respond(self, request):
        self.requested.append(request.path)
        return self.responses.get(request.path, (200, {}, f"sent {request.path}".encode()))

    def want(self, *sources, ready=1):
        """Only the first release has instances."""
        backends = {"a": {"entries": [sources[0].entry], "ready": ready}}
        service = {"sandbox": "shop", "number": 1, "backends": backends}
        role = {"asset_sources": {"web": msgspec.to_builtins(list(sources))}}
        ingress = msgspec.to_builtins(self.routes or routes(self.port, {}))
        network = {"services": {"shop/web": service}, "ingress": ingress}
        self.keeper.want(Schedule(json.loads(json.dumps({"roles": {"shop": role}, "network": network}))))

    async def until(self, is_met):
        async with asyncio.timeout(60):
            while not is_met():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def follow(self, *sources, **options):
        self.want(*sources, **options)
        await self.until(lambda: self.keeper.digests.get("shop/web") == sources_digest(sources))
        return self.kept()

    def play(self, scenario):
        async def main():
            task = asyncio.create_task(self.keeper.run())
            await scenario()
            assert not task.done(), task.result()

        with serving(self.respond) as self.port:
            asyncio.run(main())


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_only_what_the_server_sends_without_a_login_is_kept(node):
    names = ["one.js", "login.js.map", "hidden.json", "page.js", "moved.js"]
    first, second = node.release("v1", dict.fromkeys(names, "in the image")), node.release("v2", {"two.js": "2"})
    refusals = [(401, {}), (404, {}), (200, {"Content-Type": "text/html"}), (302, {"Location": "/static/one.js"})]
    node.responses = {f"/static/{name}": (*refusal, b"no") for name, refusal in zip(names[1:], refusals, strict=True)}

    async def scenario():
        assert await node.follow(replaced(first), second) == {"static/one.js": "sent /static/one.js"}
        assert await node.follow(second) == {"static/one.js": "sent /static/one.js"}

    node.play(scenario)


def test_a_kept_file_goes_once_the_running_release_has_it_and_does_not_send_it(node):
    first = node.release("v1", {"one.js": "1", "one.js.map": "1"})
    second = node.release("v2", {"one.js.map": "1"})

    async def scenario():
        assert len(await node.follow(replaced(first), second)) == 2
        node.responses = {"/static/one.js.map": (404, {}, b"no")}
        await node.follow(second)
        await node.until(lambda: list(node.kept()) == ["static/one.js"])

    node.play(scenario)


def test_nothing_is_requested_from_a_release_that_is_not_ready(node):
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {"two.js": "2"})

    async def scenario():
        assert await node.follow(replaced(second), first, ready=0) == {}
        await node.follow(first)
        await node.until(lambda: node.requested)
        assert await node.follow(first, withdrawn(second)) == await node.follow(first) == {}
        assert set(node.requested) == {"/static/one.js"}

    node.play(scenario)


def test_each_of_two_releases_is_reached_by_its_own_address_while_it_is_ready():
    backend = ServiceBackend(entries=["web-a"], ready=1, ready_addresses=["10.0.0.1"], draining={"web-b": 1})
    ips = [ReleaseIp(number=n, entry=f"web-{side}", addresses=(f"10.0.0.{n}",)) for n, side in enumerate("ab", 1)]
    service = ServicePart(number=9, backends={"a": backend}, release_ips=ips)
    assert [_ready_number(service, entry) for entry in ("web-a", "web-b", "")] == [1, None, None]


def test_a_file_is_requested_again_after_an_outage_that_delays_no_update(node):
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {})
    node.responses = {"/static/one.js": (503, {}, b"")}

    async def scenario():
        assert await node.follow(replaced(first), second) == {}
        node.responses.clear()
        await node.until(lambda: list(node.kept()) == ["static/one.js"])

    node.play(scenario)


def test_a_route_that_does_not_respond_holds_up_no_other(node):
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {})
    node.respond = lambda request: (200 if request.headers["Host"] == "shop.test" else 503, {}, b"sent")

    async def scenario():
        node.routes = routes(node.port, {"domain": "down.test"}, {})
        assert await node.follow(replaced(first), second) == {"static/one.js": "sent"}

    node.play(scenario)


def test_the_files_that_an_earlier_manor_copied_from_images_are_deleted(node):
    source = node.release("v1", {})
    (node.served / "static").mkdir(parents=True)
    (node.served / "static/credentials.json").write_text("private")
    (node.served.parent / ".web.json").write_text(json.dumps([{"image": "v1", "setting": source.setting}]))

    async def scenario():
        assert await node.follow(source) == {}

    node.play(scenario)


def test_files_go_with_their_protection(node):
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {"two.js": "2"})

    async def scenario():
        await node.follow(replaced(first), second)
        assert list(await node.follow(replace(second, protection=1))) == ["static/one.js"], "it was public"
        node.want(AssetSource("not-delivered-yet", second.setting, protection=2))
        await node.until(lambda: not node.served.exists())

    node.play(scenario)


@pytest.mark.parametrize("change", [{"setting": "/app/static/js:/static/js"}, {"protection": 0}, {"protection": 2}])
def test_nothing_is_kept_from_a_release_with_another_directory_or_protection(node, change):
    first, second = node.release("v1", {"config.json": "private", "js/A.JS": "1"}), node.release("v2", {})
    first, second = (replace(source, protection=1) for source in (first, second))

    async def scenario():
        assert sorted(await node.follow(replaced(first), second)) == ["static/config.json", "static/js/A.JS"]
        assert await node.follow(replace(second, **change)) == {}

    node.play(scenario)


def test_a_full_disk_is_reported_and_delays_no_update(node, monkeypatch):
    first, second = node.release("v1", {"one.js": "1"}), node.release("v2", {"two.js": "2"})
    attempts = []

    def fail(*_):
        attempts.append(None)
        raise OSError(errno.ENOSPC, "No space left on device")

    async def scenario():
        await node.follow(first, ready=0)
        await node.until(lambda: attempts)
        await asyncio.sleep(0.5)
        assert len(attempts) <= 2, "it is not tried in a loop"
        await node.follow(replaced(first), second)
        await node.until(lambda: node.keeper.faults)
        assert node.keeper.faults["shop/web"].text == "shop/web: cannot keep its assets: No space left on device"

    monkeypatch.setattr(AssetStore, "settle", fail)
    monkeypatch.setattr(AssetStore, "collect", fail)
    node.play(scenario)
