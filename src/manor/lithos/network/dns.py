"""Answer DNS queries for a container's own zone (RFC 1035). No I/O. Other queries are forwarded unparsed."""

from __future__ import annotations

import random
import socket
import struct
from dataclasses import dataclass, field
from typing import Final, NamedTuple

ADDRESS: Final = "127.0.0.11"  # Docker's, which many nginx and HAProxy configurations name
PORT: Final = 53
TTL_S: Final = 5
UDP_BYTES_MAX: Final = 512
TCP_BYTES_MAX: Final = 65_535

_HEADER: Final = struct.Struct("!HHHHHH")  # id, flags, and the counts of the four sections
_RESPONSE, _OPCODE, _AUTHORITATIVE, _TRUNCATED = 0x8000, 0x7800, 0x0400, 0x0200
_RECURSION_DESIRED, _RECURSION_AVAILABLE = 0x0100, 0x0080
_SERVER_FAILURE, _REFUSED = 2, 5
_A, _PTR, _ANY, _INTERNET = 1, 12, 255, 1
_LABEL_BYTES_MAX: Final = 63
_QUESTION_NAME: Final = 0xC000 | _HEADER.size  # a compression pointer


@dataclass(frozen=True, slots=True)  # msgspec would add 1.5 MiB to the DNS server
class Zone:
    """The names of one container: `hosts` are in /etc/hosts and in DNS, `tasks` only in DNS.

    As in Docker, a query may add one of the container's `networks` to a name, as in `db.shop_default`.
    Unless it `forwards`, a query for any other name fails.
    """

    hosts: dict[str, str] = field(default_factory=dict)
    tasks: dict[str, list[str]] = field(default_factory=dict)
    networks: tuple[str, ...] = ()
    forwards: bool = True


class Query(NamedTuple):
    """A DNS query. `name` is in lower case; `question` is the section as it was sent."""

    id: int
    flags: int
    name: str
    type: int
    question: bytes


def parse_query(packet: bytes) -> Query | None:
    """Parse a standard query with one question; return None for any other packet."""
    try:
        identifier, flags, questions, *_ = _HEADER.unpack_from(packet)
        labels, offset = [], _HEADER.size
        while 0 < (length := packet[offset]) <= _LABEL_BYTES_MAX:
            labels.append(packet[offset + 1 : offset + 1 + length])
            offset += 1 + length
        kind, _ = struct.unpack_from("!HH", packet, offset + 1)
    except (struct.error, IndexError):
        return None
    if length or questions != 1 or flags & (_RESPONSE | _OPCODE):
        return None
    return Query(
        identifier, flags, b".".join(labels).lower().decode("latin-1"), kind, packet[_HEADER.size : offset + 5]
    )


class Records:
    """A zone, indexed for queries."""

    def __init__(self, zone: Zone) -> None:
        self._forwards = zone.forwards
        self._addresses = {name.lower(): addresses for name, addresses in zone.tasks.items()}
        self._addresses |= {name.lower(): [address] for name, address in zone.hosts.items()}
        self._networks = {name for name in map(str.lower, zone.networks) if not _may_be_top_level_domain(name)}
        instances = [(address, name) for name, addresses in zone.tasks.items() for address in addresses]
        named = [(address, name) for name, address in zone.hosts.items()]
        named += [(address, name.removeprefix("tasks.")) for address, name in instances]
        self._names: dict[str, str] = {}
        for address, name in sorted(named, key=lambda pair: len(pair[1])):
            if all(0 < len(label) <= _LABEL_BYTES_MAX for label in name.split(".")):
                self._names.setdefault(".".join([*reversed(address.split(".")), "in-addr.arpa"]), name)

    def respond(self, query: Query, bytes_max: int) -> bytes | None:
        """Return the response, or None for a query that is to be forwarded.

        A name has no records of other types, such as AAAA.
        """
        short_name, _, network = query.name.rpartition(".")
        addresses = self._addresses.get(query.name)
        if addresses is None and network in self._networks:
            addresses = self._addresses.get(short_name)
        if addresses is not None:
            shuffled = random.sample(addresses, len(addresses)) if query.type in (_A, _ANY) else []
            records = [_record(_A, socket.inet_aton(address)) for address in shuffled]
        elif query.type == _PTR and query.name in self._names:
            labels = self._names[query.name].encode().split(b".")
            records = [_record(_PTR, b"".join(bytes([len(label)]) + label for label in labels) + b"\0")]
        else:
            return None if self._forwards else server_failure(query)
        bytes_left = max(0, bytes_max - _HEADER.size - len(query.question))
        fitting = records[: bytes_left // len(records[0])] if records else []
        truncated = _TRUNCATED if len(fitting) < len(records) else 0
        return _response(query, _AUTHORITATIVE | truncated, fitting)


def _may_be_top_level_domain(label: str) -> bool:
    """Return whether names that end in this label could hide public ones."""
    return label.isalpha() or label.startswith("xn--")


def server_failure(query: Query) -> bytes:
    return _response(query, _SERVER_FAILURE, [])


def is_refusal(response: bytes) -> bool:
    """Return whether a server failed or refused to respond, so that another is worth trying."""
    return len(response) < _HEADER.size or _HEADER.unpack_from(response)[1] & 0xF in (_SERVER_FAILURE, _REFUSED)


def _record(kind: int, data: bytes) -> bytes:
    return struct.pack("!HHHIH", _QUESTION_NAME, kind, _INTERNET, TTL_S, len(data)) + data


def _response(query: Query, flags: int, records: list[bytes]) -> bytes:
    flags |= _RESPONSE | _RECURSION_AVAILABLE | query.flags & _RECURSION_DESIRED
    return _HEADER.pack(query.id, flags, 1, len(records), 0, 0) + query.question + b"".join(records)
