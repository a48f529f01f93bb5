"""Three replicas of `manor env`, of which any can be down, restart, or get another cluster key."""

import asyncio
import random

import pytest

from manor.http.trust.keys import ClusterKeys
from manor.model.stored_env import EnvEntry
from manor.verwalter.env_replica import EnvReplica, EnvTooLarge
from manor.verwalter.replica import ReplicationFailed

OLD_KEY, NEW_KEY = b"o" * 32, b"n" * 32


class Link:
    def __init__(self, world, name):
        self.world, self.name = world, name

    def term(self):
        return None

    def peers(self):
        return [name for name in "abc" if name != self.name]

    async def exchange(self, peer, message):
        await asyncio.sleep(0)
        if self.world.down & {peer, self.name}:
            raise ReplicationFailed("down")
        return self.world.nodes[peer].receive(message)


class World:
    def __init__(self, directory):
        self.directory, self.down, self.nodes, self.keys = directory, set(), {}, [OLD_KEY]
        for name in "abc":
            self.restart(name)

    def restart(self, name):
        self.nodes[name] = EnvReplica(
            self.directory / name, Link(self, name), lambda: ClusterKeys(self.keys).purpose("env")
        )

    async def write(self, node, name, value):
        await self.nodes[node].read("shop")
        self.nodes[node].edit("shop", [EnvEntry(file=".env", name=name, secret=value)], "ann")
        await self.nodes[node].read("shop")

    async def read(self, node):
        return {entry.name: entry.secret for entry in (await self.nodes[node].read("shop")).live}


def test_every_majority_has_every_acknowledged_change(tmp_path):
    async def run():
        world, expected, pick = World(tmp_path), {}, random.Random(1)
        for step in range(60):
            world.down = set(pick.sample("abc", pick.randrange(2)))
            world.restart(pick.choice("abc"))
            up = sorted(set("abc") - world.down)
            changes = {name: pick.choice([None, b"%d" % step]) for name in pick.sample("WXYZ", 2)}
            await asyncio.gather(*(world.write(pick.choice(up), *change) for change in changes.items()))
            expected = {name: value for name, value in (expected | changes).items() if value is not None}
            world.down = {pick.choice("abc")}
            assert await world.read(pick.choice(sorted(set("abc") - world.down))) == expected

    asyncio.run(run())


def test_a_minority_neither_reads_nor_writes(tmp_path):
    world = World(tmp_path)
    world.down = {"b", "c"}
    with pytest.raises(ReplicationFailed, match="only 1 of 3"):
        asyncio.run(world.write("a", "A", b"1"))
    assert not (tmp_path / "a").exists()


def test_the_file_is_encrypted_and_follows_a_rotation(tmp_path):
    async def run():
        world = World(tmp_path)
        await world.write("a", "PASSWORD", b"PASSWORD=1")
        assert b"PASSWORD" not in (tmp_path / "a").read_bytes()
        world.keys = [NEW_KEY, OLD_KEY]
        world.nodes["a"].follow_rotation()
        world.keys = [NEW_KEY]
        for name in "abc":
            world.restart(name)
        assert await world.read("b") == {"PASSWORD": b"PASSWORD=1"}
        assert (tmp_path / "b.damaged").exists()

    asyncio.run(run())


def test_a_project_cannot_outgrow_its_limit(tmp_path):
    with pytest.raises(EnvTooLarge, match="shop would exceed 2 MiB"):
        World(tmp_path).nodes["a"].edit("shop", [EnvEntry(file="large", secret=bytes(2 << 20))], "ann")
    assert not (tmp_path / "a").exists()
