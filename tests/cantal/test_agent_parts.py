"""Unit tests of addresses, machine id, saved peers and configuration."""

from __future__ import annotations

import asyncio
import ipaddress
import json
import random
from pathlib import Path
from typing import Any

import pytest

from manor.cantal import addresses, agent_config, machine_id, membership
from manor.cantal.addresses import BadAddress
from manor.cantal.gossip.core import Gossip
from manor.cantal.gossip.messages import Direction, Entry, News, Packet, Record, Report, State, rank_of
from manor.cantal.gossip.settings import DEFAULTS
from manor.cantal.gossip.suspicion import Link, MemberStates
from manor.cantal.gossip.transport import open_socket
from manor.cantal.membership import Membership
from manor.http.trust.keys import ClusterKeys, PurposeKeys
from tests.waiting import wait_until


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1.2.3.4:5", ("1.2.3.4", 5)),
        ("1.2.3.4", ("1.2.3.4", 22682)),
        ("[fd00::1]:5", ("fd00::1", 5)),
        ("fd00::1", ("fd00::1", 22682)),
        ("db-1.example:5", ("db-1.example", 5)),
        ("db-1.example", ("db-1.example", 22682)),
    ],
)
def test_what_may_be_written_for_a_peer(text: str, expected: tuple[str, int]) -> None:
    assert addresses.parse_target(text, 22682) == expected


@pytest.mark.parametrize("text", ["", ":5", "a b:5", "1.2.3.4:0", "1.2.3.4:65536", "1.2.3.4:x", "[fd00::1", "[x]:5"])
def test_what_may_not(text: str) -> None:
    with pytest.raises(BadAddress, match=r"expected|no IPv6"):
        addresses.parse_target(text, 22682)


def test_addresses_of_this_machine_include_loopback() -> None:
    assert ipaddress.ip_address("127.0.0.1") in addresses.interface_addresses()


def test_what_is_announced() -> None:
    found = [*map(ipaddress.ip_address, ("127.0.0.1", "10.0.0.1", "169.254.1.1", "::1", "fd00::1", "fe80::1"))]
    any4, any6 = ipaddress.ip_address("0.0.0.0"), ipaddress.ip_address("::")
    assert addresses.advertised_addresses(any4, 5, found) == ("10.0.0.1:5",)
    assert addresses.advertised_addresses(any6, 5, found) == ("10.0.0.1:5", "[fd00::1]:5")
    assert addresses.advertised_addresses(any4, 5, found[:1]) == ("127.0.0.1:5",)
    assert addresses.advertised_addresses(found[1], 5, found) == ("10.0.0.1:5",)
    many = [ipaddress.ip_address(f"10.0.1.{number}") for number in range(1, 100)]
    assert len(addresses.advertised_addresses(any4, 5, many)) == 16


def test_ipv4_in_ipv6_clothes_loses_them() -> None:
    assert addresses.join("::ffff:10.0.0.1", 5) == "10.0.0.1:5"
    assert addresses.split("[fd00::1]:5") == ("fd00::1", 5)


def test_a_machine_id_may_have_dashes_and_white_space() -> None:
    assert machine_id.parse_machine_id(" 12345678-9abc-def0-1234-56789abcdef0\n") == bytes.fromhex(
        "123456789abcdef0123456789abcdef0"
    )
    for bad in ("", "uninitialized", "12" * 15, "0" * 32, "zz" * 16):
        assert machine_id.parse_machine_id(bad) is None


def test_a_missing_machine_id_is_made_up_once(tmp_path: Path) -> None:
    made = machine_id.read_machine_id(tmp_path, tmp_path / "absent")
    assert len(made) == 16
    assert machine_id.read_machine_id(tmp_path, tmp_path / "absent") == made


def _core() -> Gossip:
    record = Record(bytes(15) + b"\1", 7, ("10.0.0.1:1",), "h", "n", 1, "1")
    return Gossip(record, "c", now=0.0, wall_ms=1_700_000_000_000, rng=random.Random(1))


def test_peers_are_read_as_they_were_written(tmp_path: Path) -> None:
    core = _core()
    other = Record(bytes(15) + b"\2", 9, ("10.0.0.2:1", "[fd00::2]:1"), "host", "node", 1, "1")
    core.restore([other], [], 0.0)
    file = tmp_path / "peers.json"
    file.write_bytes(membership.snapshot(core))
    stored = membership.read(file)
    assert membership.records_of(stored) == [other]
    assert stored.own == membership.Own(bytes(15).hex() + "01", 7)


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b"\xff", b'{"members": 5}'])
def test_a_damaged_list_of_peers_is_no_reason_to_stop(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "peers.json"
    file.write_bytes(content)
    assert membership.records_of(membership.read(file)) == []


def _membership(keys: PurposeKeys | None = None, file: Path | None = None) -> Membership:
    return Membership(
        open_socket(ipaddress.ip_address("127.0.0.1"), 0), cluster="c", machine_id=bytes(15) + b"\1", port=1,
        host_name="h", node_name="n", own_addresses=lambda: ("10.0.0.1:1",), numbers=DEFAULTS, keys=keys,
        file=file, scan_age_ms=lambda: 0, on_failure=lambda error: pytest.fail(repr(error)),
    )  # fmt: skip


def test_the_list_of_peers_is_made_in_one_go_however_many_links_are_bad(monkeypatch: pytest.MonkeyPatch) -> None:
    """Verwalter asks each second, and gossip waits meanwhile: 300 members with 8 bad links each took 20 s."""
    looks: list[float] = []
    links = MemberStates.links

    def noted(self: MemberStates, now: float) -> list[Link]:
        looks.append(now)
        return links(self, now)

    monkeypatch.setattr(MemberStates, "links", noted)

    async def shown() -> dict[str, Any]:
        one, now = _membership(), asyncio.get_running_loop().time()
        members = [bytes(15) + bytes([number]) for number in range(10, 30)]
        for number, member in enumerate(members):
            record = Record(member, one.core.record.incarnation, (), "h", f"n{number}", 1, "1")
            bad = [(members[number - 1], Direction.REQUEST_LOST)]
            if number == 0:
                bad.append((members[1], Direction.REQUEST_LOST))
            entry = Entry(record, rank_of(record.incarnation, State.ALIVE), report=Report(unreachable=tuple(bad)))
            one.core.receive(Packet("c", bytes(15) + b"\3", 1, number, News(), (), (entry,)), "10.0.0.3:1", now)
        document: dict[str, Any] = json.loads(one.document()[0])
        one.shell.close()
        return document

    ways = {(link["from"], link["to"]): link["direction"] for link in asyncio.run(shown())["links"]}
    assert (ways["n0", "n1"], ways["n1", "n0"], ways["n0", "n19"]) == ("both", "both", "request_lost")
    assert len(ways) == 21
    assert len(looks) == 2


@pytest.mark.parametrize(("key", "address"), [(None, ""), ("ab" * 32, "10.9.9.9:80")])
def test_only_who_has_the_key_is_believed_what_address_another_member_has(key: str | None, address: str) -> None:
    """Or anybody could have us connect anywhere."""

    async def asked() -> list[str]:
        one = _membership(ClusterKeys.parse(key, "key").purpose("gossip") if key is not None else None)
        told = Record(bytes(15) + b"\2", one.core.record.incarnation, ("10.9.9.9:80",), "h", "n", 1, "1")
        news = News(), (), (Entry(told, rank_of(told.incarnation, State.ALIVE)),)
        one.core.receive(Packet("c", bytes(15) + b"\3", 1, 1, *news), "10.0.0.3:1", asyncio.get_running_loop().time())
        found = [member.address for member in one.members()]
        one.shell.close()
        return found

    assert asyncio.run(asked()) == [address]


def test_agent_yaml_is_read_with_either_spelling(tmp_path: Path) -> None:
    (tmp_path / "agent.yaml").write_text(
        "gossip: {probe_interval: 500 ms, suspicion-min: 3}\nquery: {timeout: 1min}\nhttp: {allowed-hosts: [a]}\n"
    )
    (tmp_path / ".hidden.yaml").write_text("nonsense")
    read = agent_config.read_directory(tmp_path)
    assert read.problems == ()
    assert (read.agent.gossip.probe_interval, read.agent.gossip.suspicion_min) == (0.5, 3.0)
    assert read.agent.query.timeout == 60.0
    assert read.agent.http.allowed_hosts == ("a",)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("gossip: {probe-deadline: 1s}\n", "agent.yaml:1:26: not longer than probe-timeout-max"),
        ("gossip: {suspicion-max: 1s}\n", "agent.yaml:1:25: shorter than suspicion-min"),
        ("gosip: {}\n", "agent.yaml:1:1: unknown"),
        ("scan: {ignore-mounts: ['(']}\n", "agent.yaml:1:23: `(` is not a valid RE2"),
        ("series: {max: 5}\n", "agent.yaml:1:15: 5 is below the minimum 1000"),
    ],
)
def test_a_bad_agent_yaml_is_placed_and_the_old_one_kept(tmp_path: Path, text: str, expected: str) -> None:
    (tmp_path / "agent.yaml").write_text(text)
    before = agent_config.ConfigDirectory(agent_config.AgentConfig(hide_cmdline=True))
    read = agent_config.read_directory(tmp_path, before)
    assert expected in read.problems[0]
    assert read.agent == before.agent


def test_a_new_peer_is_saved_without_waiting_for_the_periodic_save(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(membership, "SAVE_EVERY_S", 86_400)
    file = tmp_path / "peers.json"

    def saved() -> list[Record]:
        return membership.records_of(membership.read(file))

    async def scenario() -> None:
        agent = _membership(file=file)
        monkeypatch.setattr(agent.shell, "_send", lambda target, datagram: None)
        running = asyncio.create_task(agent.run([]))
        for number in (2, 3):
            record = Record(bytes(15) + bytes([number]), 9, (f"127.0.0.{number}:1",), "host", "node", 1, "1")
            entries = (Entry(record, rank_of(9, State.ALIVE)),)
            packet = Packet("c", record.id, 9, 1, News(), records=entries)
            agent.shell.perform(agent.core.receive(packet, record.addresses[0], asyncio.get_running_loop().time()))
            await asyncio.to_thread(wait_until, lambda peer=record: peer in saved())
        running.cancel()

    asyncio.run(scenario())
