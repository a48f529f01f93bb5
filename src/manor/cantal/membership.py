"""Cluster membership: runs gossip, persists peers and builds the `/v1/peers` document.

`peers.json` lets a restarted agent rejoin without seed addresses:

    {"own": {"id": HEX, "incarnation": n}, "members": [{"id", "incarnation", "addresses", "hostname", "name", ...}]}
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import random
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from manor import VERSION
from manor.cantal import addresses
from manor.cantal.fanout.cluster import Member
from manor.cantal.gossip.codec import Codec
from manor.cantal.gossip.core import Gossip
from manor.cantal.gossip.members import Directory, Members
from manor.cantal.gossip.messages import AVAILABLE, STATE_MASK, Direction, MemberChanged, Record, State
from manor.cantal.gossip.observations import Observation
from manor.cantal.gossip.settings import MEMBERS_MAX, TEXT_BYTES_MAX, GossipSettings
from manor.cantal.gossip.suspicion import Link
from manor.cantal.gossip.transport import GossipTransport
from manor.host.kernel.files import write_whole
from manor.http.trust.keys import PurposeKeys

log = logging.getLogger(__name__)

ADDRESSES_EVERY_S: Final = 60.0
SAVE_EVERY_S: Final = 60.0
SAVE_PAUSE_PER_MEMBER_S: Final = 0.005  # bounds the cost of saving while a large cluster forms
UNCONFIRMED_IS_DOWN_S: Final = 120.0
JOIN_TRIES: Final = 10
JOIN_AGAIN_S: Final = 3.0
RESOLVE_WITHIN_S: Final = 5.0
KEPT_S: Final = 0.5  # cache lifetime of the /v1/peers document
FILE_BYTES_MAX: Final = 64 << 20

_UNSEEN = Observation()


class NoSuchMember(ValueError):
    """No member has this id."""


class StillAvailable(ValueError):
    """The member is alive; only dead or left members can be removed."""


class Membership:
    """This agent's view of the cluster. Use it from the event loop."""

    def __init__(
        self,
        sock: socket.socket,
        *,
        cluster: str,
        machine_id: bytes,
        host_name: str,
        node_name: str,
        port: int,
        own_addresses: Callable[[], tuple[str, ...]],
        numbers: GossipSettings,
        keys: PurposeKeys | None,
        file: Path | None,
        scan_age_ms: Callable[[], int],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        stored = read(file) if file is not None else Stored()
        now, wall_ms = asyncio.get_running_loop().time(), int(time.time() * 1000)
        earlier = stored.own.incarnation if stored.own and stored.own.id == machine_id.hex() else 0
        record = Record(
            id=machine_id,
            incarnation=max(earlier + 1, wall_ms),
            addresses=own_addresses(),
            host_name=host_name,
            node_name=node_name,
            port=port,
            version=VERSION,
        )
        core = Gossip(
            record,
            cluster,
            now=now,
            wall_ms=wall_ms,
            rng=random.SystemRandom(),
            numbers=numbers,
            members=Members(Directory()),
            sealed=keys is not None,
        )
        records = records_of(stored)
        core.restore(records, dict.fromkeys(address for one in records for address in one.addresses), now)
        self.shell = GossipTransport(core, Codec(keys), sock, on_failure=on_failure)
        self._own_addresses = own_addresses
        self._file = file
        self._port = port
        self._is_ipv4 = sock.family == socket.AF_INET
        self._scan_age_ms = scan_age_ms
        self._kept: tuple[float, bytes, str] | None = None

    @property
    def core(self) -> Gossip:
        return self.shell.core

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    async def run(self, join: Sequence[str]) -> None:
        """Run until cancelled, then save the peers. No leave is announced, so a quick restart goes unnoticed."""

        def tell_condition() -> None:
            self.core.scan_age_ms = self._scan_age_ms()
            self.core.set_clock(asyncio.get_running_loop().time(), int(time.time() * 1000))

        self.shell.start(before_tick=tell_condition)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_addresses())
                tasks.create_task(self._keep_peers())
                for target in join:
                    tasks.create_task(self._join_patiently(target))
        finally:
            self._save(snapshot(self.core))
            self.shell.close()

    def set_keys(self, keys: PurposeKeys | None) -> None:
        self.shell.codec = Codec(keys)

    async def _follow_addresses(self) -> None:
        while True:
            await asyncio.sleep(ADDRESSES_EVERY_S)
            self.shell.perform(self.core.set_addresses(self._own_addresses(), asyncio.get_running_loop().time()))

    async def _keep_peers(self) -> None:
        """Save a new peer at once: after a power loss, it may be the only one left to rejoin through."""
        saved, joined = b"", asyncio.Event()

        def note_join(change: MemberChanged) -> None:
            if change.before is None or change.before >= State.LEFT:
                joined.set()

        self.shell.listen(note_join)
        while True:
            joined.clear()
            content = snapshot(self.core)
            if content != saved and await asyncio.to_thread(self._save, content):
                saved = content
            await asyncio.sleep(SAVE_PAUSE_PER_MEMBER_S * len(self.core.members))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SAVE_EVERY_S / 2):
                    await joined.wait()

    def _save(self, content: bytes) -> bool:
        if self._file is None:
            return False
        try:
            write_whole(self._file, content, mode=0o600, durable=True)
        except OSError as error:
            log.warning("peers.not_saved file=%s reason=%s", self._file, error.strerror)
            return False
        return True

    # -- joining, leaving ----------------------------------------------------------------------------------------------

    async def join(self, target: str, wait_s: float = 0) -> bytes | None:
        """Contact a seed; return its id if it replies within `wait_s`. Raises BadAddress."""
        return await self.shell.join(await self._resolved(target), wait_s)

    async def _join_patiently(self, target: str) -> None:
        """Join, retrying while the name does not resolve."""
        for _ in range(JOIN_TRIES):
            try:
                await self.join(target)
                return
            except addresses.BadAddress as error:
                log.warning("gossip.cannot_join target=%s reason=%s", target, error)
            await asyncio.sleep(JOIN_AGAIN_S)

    async def _resolved(self, text: str) -> list[str]:
        """Resolve a peer address to those that our socket can reach."""
        host, port = addresses.parse_target(text, self._port)
        try:
            async with asyncio.timeout(RESOLVE_WITHIN_S):
                found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError, TimeoutError) as error:
            raise addresses.BadAddress(f"`{host}` cannot be resolved; check the name or use an IP address") from error
        usable = [addresses.join(str(address[0]), port) for _, _, _, _, address in found]
        if self._is_ipv4:
            usable = [address for address in usable if not address.startswith("[")]
        if not usable:
            raise addresses.BadAddress(f"`{host}` has only IPv6 addresses; this agent is bound to IPv4")
        return list(dict.fromkeys(usable))

    def remove(self, member: bytes) -> None:
        """Leave, if it is our own id; else forget a dead or left member everywhere. Raises ValueError."""
        now, core = asyncio.get_running_loop().time(), self.core
        if member == core.record.id:
            self.shell.perform(core.leave(now))
            return
        slot = core.members.slot(member)
        state = State(core.members.ranks[slot] & STATE_MASK) if slot is not None else State.REMOVED
        if state is State.REMOVED:
            raise NoSuchMember(f"no member has the id {member.hex()}")
        if state in AVAILABLE:
            raise StillAvailable(f"this member is {state.name.lower()}; only a dead or left one can be forgotten")
        self.shell.perform(core.remove(member, now))
        self._kept = None

    # -- views ---------------------------------------------------------------------------------------------------------

    def members(self) -> list[Member]:
        """List the alive, suspect and dead peers."""
        table, now = self.core.members, asyncio.get_running_loop().time()
        found = []
        for slot in table:
            state = State(table.ranks[slot] & STATE_MASK)
            if state not in (State.ALIVE, State.SUSPECT, State.DEAD):
                continue
            record, seen = table.records[slot], self.core.observations.get(table.directory.ids[slot], _UNSEEN)
            told = record.addresses[0] if record.addresses and self.shell.codec.keys is not None else ""
            address = seen.primary or told  # without a cluster key, only verified addresses are trusted
            name = record.node_name or record.host_name
            found.append(Member(record.id.hex(), name, address, state.name.lower(), now - table.since[slot]))
        return found

    def down(self) -> list[str]:
        """Name the dead peers, and the saved ones that have not been heard from since this agent started."""
        table, now = self.core.members, asyncio.get_running_loop().time()
        names = {
            self._name(table.directory.ids[slot])
            for slot in table.gone
            if (state := table.ranks[slot] & STATE_MASK) == State.DEAD
            or (state == State.UNCONFIRMED and now - table.since[slot] > UNCONFIRMED_IS_DOWN_S)
        }
        if names:  # a reinstalled machine has its old name and a new id
            names -= {self.core.record.node_name, *(one.name for one in self.members() if one.available)}
        return sorted(names)

    def document(self) -> tuple[bytes, str]:
        """Return `/v1/peers` and its ETag, which ignores constantly changing fields."""
        now = time.monotonic()
        if self._kept is None or now - self._kept[0] > KEPT_S:
            loop_now = asyncio.get_running_loop().time()
            peers = list(self._peers(loop_now))
            known = self.core.links(loop_now)
            deaf = {(link.observer, link.target) for link in known if link.direction is Direction.REQUEST_LOST}
            links = [self._link(link, both=(link.target, link.observer) in deaf) for link in known]
            moving = ("last_heard", "roundtrip", "scan_age")
            lasting = [{name: value for name, value in peer.items() if name not in moving} for peer in peers]
            steady = [{name: value for name, value in link.items() if name != "last_seen"} for link in links]
            tag = hashlib.blake2b(msgspec.json.encode([lasting, steady]), digest_size=12).hexdigest()
            document = {"now": int(time.time() * 1000), "id": self.core.record.id.hex(), "peers": peers, "links": links}
            self._kept = now, msgspec.json.encode(document), f'"{tag}"'
        return self._kept[1:]

    def _peers(self, now: float) -> Iterator[dict[str, Any]]:
        core, table, wall_ms = self.core, self.core.members, self.shell.wall_ms
        unreachable: dict[bytes, list[str]] = {}
        for link in core.links(now):
            unreachable.setdefault(link.target, []).append(self._name(link.observer))
        for slot in table:
            state, member = State(table.ranks[slot] & STATE_MASK), table.directory.ids[slot]
            if state is State.REMOVED:
                continue
            record, seen, heard = table.records[slot], core.observations.get(member, _UNSEEN), core.hearsay.get(member)
            in_use = [seen.primary] if seen.primary else []
            yield {
                "id": member.hex(),
                "hostname": record.host_name or member.hex(),
                "name": record.node_name or record.host_name or member.hex(),
                "addresses": list(dict.fromkeys([*in_use, *record.addresses])),
                "state": state.name.lower(),
                "available": state in AVAILABLE,
                "state_since": wall_ms(table.since[slot]),
                "known_since": wall_ms(table.known_since[slot]),
                "last_heard": wall_ms(seen.direct_at) if seen.direct_at else None,
                "roundtrip": round(seen.smoothed_s * 1000, 3) if seen.smoothed_s is not None else None,
                "version": record.version,
                "scan_age": heard.report.scan_age_ms + int((now - heard.at) * 1000) if heard is not None else None,
                "suspected_by": [self._name(source) for source in core.suspected_by(member)],
                "unreachable_from": unreachable.get(member, []),
            }

    def _link(self, link: Link, *, both: bool) -> dict[str, Any]:
        """A link that loses packets. `both`: requests the other way get lost too."""
        direction = "both" if link.direction is Direction.REQUEST_LOST and both else link.direction.name.lower()
        wall_ms = self.shell.wall_ms
        return {
            "from": self._name(link.observer),
            "to": self._name(link.target),
            "direction": direction,
            "since": wall_ms(link.since),
            "last_seen": wall_ms(link.last_seen),
        }

    def _name(self, member: bytes) -> str:
        record = self.core.record
        if member != record.id:
            slot = self.core.members.slot(member)
            if slot is None:
                return member.hex()
            record = self.core.members.records[slot]
        return record.node_name or record.host_name or member.hex()

    def states(self) -> dict[str, int]:
        """How many members there are in each state."""
        counts = self.core.members.counts
        return {state.name.lower(): counts[state] for state in State if state is not State.REMOVED}


# -- peers.json --------------------------------------------------------------------------------------------------------


class Own(msgspec.Struct, frozen=True):
    id: str
    incarnation: int


class StoredMember(msgspec.Struct, frozen=True):
    id: str
    incarnation: int
    addresses: tuple[str, ...]
    hostname: str
    name: str
    port: int
    version: str = ""


class Stored(msgspec.Struct, frozen=True):
    own: Own | None = None
    members: tuple[StoredMember, ...] = ()


def snapshot(core: Gossip) -> bytes:
    """Serialise the member table deterministically."""
    members = []
    for slot in core.members:
        record, rank = core.members.records[slot], core.members.ranks[slot]
        if rank & STATE_MASK < State.LEFT:
            names = (record.host_name, record.node_name)
            members.append(
                StoredMember(record.id.hex(), rank >> 3, record.addresses, *names, record.port, record.version)
            )
    return msgspec.json.encode(Stored(Own(core.record.id.hex(), core.record.incarnation), tuple(members)))


def read(path: Path) -> Stored:
    """Read `peers.json`. An unusable file is logged and treated as empty."""
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(FILE_BYTES_MAX), type=Stored)
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("peers.unreadable file=%s reason=%s", path, error.strerror)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        log.warning("peers.damaged file=%s reason=%s: ignoring it", path, error)
    return Stored()


def records_of(stored: Stored) -> list[Record]:
    """Return the valid saved members."""
    found = []
    for member in stored.members[:MEMBERS_MAX]:
        texts = (member.hostname, member.name, member.version)
        try:
            identity = bytes.fromhex(member.id)
            usable = tuple(
                addresses.join(*addresses.split(address)) for address in member.addresses[: addresses.ADDRESSES_MAX]
            )
        except ValueError:
            continue
        if len(identity) == 16 and 0 <= member.incarnation < 2**60 and all(len(t) <= TEXT_BYTES_MAX for t in texts):
            found.append(Record(identity, member.incarnation, usable, *texts[:2], member.port & 0xFFFF, texts[2]))
    return found
