"""Election messages, the state machine's actions, and the UDP wire format.

    offset  bytes  content
    0       1      0x01, the version
    1       1      flags; bit 0: sealed (encrypted and authenticated, with these two bytes as associated data)
    2       n      a CBOR map; if sealed, its key number, nonce and ciphertext as `manor.http.trust` makes them

Keys of the map: `type`, `id`, `epoch`, `cluster`, `boot`, `seq`, `schedule`; in a Vote `target`, in a Pong `errors`.
`clock` and, in a Ping, `skew` are optional.
`ReplayWindow` drops replayed packets.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Annotated, Any, Final, Literal

import cbor2
import msgspec

from manor.config.errors import ManorError
from manor.http.trust.errors import BadSeal
from manor.http.trust.keys import PurposeKeys
from manor.http.trust.plain_cbor import decode_plain
from manor.http.trust.replay import SequenceWindow
from manor.model.schedule import Stamp

NodeId = str  # a machine id in lower-case hexadecimal

VERSION: Final = 0x01
SEALED: Final = 0x01
EPOCH_MAX: Final = 2**62  # beyond it a packet is nonsense: 4 elections a second reach it in 36 billion years
BODY_BYTES_MAX: Final = 512  # before sealing; a Pong has about 230
PACKET_BYTES_MAX: Final = BODY_BYTES_MAX + 2 + 41  # the seal's own bytes
NAME_LENGTH_MAX: Final = 64
WINDOW: Final = 64  # packets of one sender that may overtake each other
SENDERS_MAX: Final = 10_000
BOOTS_MAX: Final = 8  # lives of one sender whose numbers are remembered


class Ping(msgspec.Struct, frozen=True):
    """The leader's heartbeat, sent to all peers."""

    epoch: int


class Pong(msgspec.Struct, frozen=True):
    """A follower's acknowledgement of a heartbeat."""

    epoch: int


class Vote(msgspec.Struct, frozen=True):
    """A candidate's request for votes, with itself as the target, or a voter's confirmation."""

    epoch: int
    target: NodeId


Message = Ping | Pong | Vote


class PingAll(msgspec.Struct, frozen=True):
    epoch: int


class VoteAll(msgspec.Struct, frozen=True):
    """Request votes from all peers or, on a retry, from those that have not responded."""

    epoch: int
    answered: frozenset[NodeId] = frozenset()


class Confirm(msgspec.Struct, frozen=True):
    epoch: int
    target: NodeId


class SendPong(msgspec.Struct, frozen=True):
    epoch: int
    leader: NodeId


class Persist(msgspec.Struct, frozen=True):
    """Write the epoch and vote to disk before performing the actions that follow."""

    epoch: int
    voted_for: NodeId | None


Action = PingAll | VoteAll | Confirm | SendPong | Persist


class BadPacket(ManorError):
    """A dropped packet. `kind` comes from a fixed set, so senders cannot grow the table of counters."""

    def __init__(self, kind: str, text: str = "") -> None:
        text = text if text.isprintable() else ascii(text)  # it may quote the packet, and is logged
        super().__init__(f"{kind}: {text}" if text else kind)
        self.kind = kind


class Packet(msgspec.Struct, frozen=True):
    """A message with its sender, sequence number and piggybacked schedule stamp."""

    sender: NodeId
    message: Message
    cluster: str
    boot: bytes
    seq: int
    schedule: Stamp | None = None
    errors: int = 0
    sealed: bool = False
    clock_ms: int = 0  # the sender's wall clock
    skew_ms: int = 0  # how far a leader's clock is ahead of the cluster's median


def encode(packet: Packet, keys: PurposeKeys | None) -> bytes:
    """Encode a packet, sealed if there are keys.

    Raises BadPacket if it would be too long, which only absurd names can make it.
    """
    stamp = packet.schedule
    body: dict[str, Any] = {
        "type": type(packet.message).__name__,
        "id": bytes.fromhex(packet.sender),
        "epoch": packet.message.epoch,
        "cluster": packet.cluster,
        "boot": packet.boot,
        "seq": packet.seq,
        "schedule": None
        if stamp is None
        else {"timestamp": stamp.timestamp, "hash": bytes.fromhex(stamp.hash), "origin": bytes.fromhex(stamp.origin)},
    }
    if isinstance(packet.message, Vote):
        body["target"] = bytes.fromhex(packet.message.target)
    elif isinstance(packet.message, Pong):
        body["errors"] = packet.errors
    body |= {name: value for name, value in (("clock", packet.clock_ms), ("skew", packet.skew_ms)) if value}
    plain = cbor2.dumps(body)
    if len(plain) > BODY_BYTES_MAX:
        raise BadPacket("too long", f"{len(plain)} bytes; {BODY_BYTES_MAX} are the most")
    if keys is None:
        return bytes((VERSION, 0)) + plain
    header = bytes((VERSION, SEALED))
    return header + keys.seal(header, plain)


def decode(data: bytes, keys: PurposeKeys | None) -> Packet:
    """Decode a packet. Raises BadPacket. With keys only sealed packets are accepted, without keys only open ones."""
    if len(data) < 3 or len(data) > PACKET_BYTES_MAX:
        raise BadPacket("size", f"{len(data)} bytes")
    if data[0] != VERSION:
        raise BadPacket("version", f"{data[0]}; {VERSION} is spoken here")
    sealed = bool(data[1] & SEALED)
    if sealed != (keys is not None):
        raise BadPacket("sealed, but there is no cluster key here" if sealed else "not sealed")
    plain = data[2:]
    if keys is not None:
        try:
            plain = keys.open(data[:2], data[2:])
        except BadSeal as error:
            raise BadPacket("does not open", str(error)) from error
    try:
        document = decode_plain(plain)
    except ValueError as error:
        raise BadPacket("body is no CBOR", str(error)) from error
    try:
        body = msgspec.convert(document, _Body, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise BadPacket("body", str(error)) from error
    if body.type == "Vote" and not body.target:
        raise BadPacket("body", "a vote without `target`")
    stamp = body.schedule
    return Packet(
        sender=body.id.hex(),
        message=Vote(body.epoch, body.target.hex()) if body.type == "Vote" else _PLAIN[body.type](body.epoch),
        cluster=body.cluster,
        boot=body.boot,
        seq=body.seq,
        schedule=None if stamp is None else Stamp(stamp.timestamp, stamp.hash.hex(), stamp.origin.hex()),
        errors=body.errors,
        sealed=sealed,
        clock_ms=body.clock,
        skew_ms=body.skew,
    )


_PLAIN: Final[dict[str, type[Ping | Pong]]] = {"Ping": Ping, "Pong": Pong}
_Id = Annotated[bytes, msgspec.Meta(min_length=1, max_length=32)]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class _Stamp(msgspec.Struct):
    timestamp: _Number
    hash: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    origin: _Id


class _Body(msgspec.Struct):
    """The fields of a packet."""

    type: Literal["Ping", "Pong", "Vote"]
    id: _Id
    epoch: Annotated[int, msgspec.Meta(ge=0, le=EPOCH_MAX)]
    cluster: Annotated[str, msgspec.Meta(max_length=NAME_LENGTH_MAX)]
    boot: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    seq: _Number
    schedule: _Stamp | None = None
    target: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    errors: _Number = 0
    clock: _Number = 0
    skew: Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)] = 0


class ReplayWindow:
    """Replay protection: the last 64 sequence numbers per sender and boot.

    An unknown boot is accepted only from the sender's last epoch on, or from ours, since a reinstalled machine adopts
    the cluster's. Earlier boots keep their windows, or replaying one of their packets would reset the current one.
    """

    def __init__(self) -> None:
        self._lives: dict[NodeId, OrderedDict[bytes, SequenceWindow]] = {}
        self._epochs: dict[NodeId, int] = {}

    def accept(self, packet: Packet, own_epoch: int) -> bool:
        """Return whether the packet is new, and remember it if so."""
        sender, epoch = packet.sender, packet.message.epoch
        lives = self._lives.get(sender)
        if lives is None:
            if len(self._lives) >= SENDERS_MAX:
                return False
            lives = self._lives[sender] = OrderedDict()
        known = self._epochs.get(sender, 0)
        life = lives.get(packet.boot)
        if life is None:
            if epoch < min(known, own_epoch):
                return False
            lives[packet.boot] = SequenceWindow(WINDOW, packet.seq)
            if len(lives) > BOOTS_MAX:
                lives.popitem(last=False)
        elif not life.accept(packet.seq):
            return False
        self._epochs[sender] = epoch if life is None else max(known, epoch)
        return True
