"""The replicated certificate state, and how two copies merge. Pure. Times are milliseconds since 1970."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, TypeVar

import msgspec
from msgspec import Struct

from manor.verwalter.settings import Acme


class Account(Struct, frozen=True, kw_only=True):
    """The cluster's ACME account key. Its thumbprint lets any node answer any HTTP-01 challenge."""

    created_at: int
    key: str
    thumbprint: str


class Certificate(Struct, frozen=True, kw_only=True):
    """A certificate chain and its private key. One without names marks a removal."""

    revision: int = 0
    names: tuple[str, ...] = ()
    key: str = ""
    chain: str = ""
    not_before: int = 0
    not_after: int = 0

    def covers(self, domain: str) -> bool:
        return domain in self.names or f"*.{domain.partition('.')[2]}" in self.names


class Order(Struct, frozen=True, kw_only=True):
    """The progress towards a domain's next certificate."""

    revision: int = 0
    directory: str = ""  # the CA
    due_since: int | None = None  # None while the present certificate needs no renewal
    url: str | None = None  # of the open order at the CA
    key: str | None = None  # the private key that belongs to it
    retry_at: int = 0
    failures: int = 0  # temporary ones in a row
    refusals: int = 0
    error: str | None = None  # of the last step
    obstacle: str | None = None  # what our own probe of the domain found
    retry_when_reachable: bool = False  # the obstacle explains the last failure


class State(Struct, frozen=True, kw_only=True):
    version: Literal[1] = 1
    account: Account | None = None
    issued: dict[str, Certificate] = {}  # by domain
    own: dict[str, Certificate] = {}  # added by users; by first name
    orders: dict[str, Order] = {}  # by domain

    def own_for(self, domain: str) -> Certificate | None:
        return max(
            (certificate for certificate in self.own.values() if certificate.covers(domain)), key=_rank, default=None
        )

    def certificate_for(self, domain: str) -> Certificate | None:
        return self.own_for(domain) or self.issued.get(domain)


class Step(Struct, frozen=True, kw_only=True):
    """A request to the worker process."""

    action: Literal["create_account", "validate", "check_renewal", "open_order", "complete_order"]
    settings: Acme = Acme()
    domain: str = ""
    account: Account | None = None
    order: Order = Order()
    certificate: Certificate | None = None


class Outcome(Struct, frozen=True, kw_only=True):
    """The worker's response."""

    account: Account | None = None
    certificate: Certificate | None = None
    order_url: str | None = None
    order_key: str | None = None
    wait_ms: int = 0  # until the renewal is due, or the CA's Retry-After
    error: str | None = None
    failure: Literal["temporary", "order_lost", "refused", "rate_limited"] = "temporary"


Entry = TypeVar("Entry", Certificate, Order)


def encode(value: Struct) -> bytes:
    return msgspec.json.encode(value, order="sorted")


def revise(new: Entry, old: Entry | None, now: int) -> Entry:
    """Give `new` a revision that wins over `old`, even if the clock went backwards."""
    return msgspec.structs.replace(new, revision=max(now, old.revision + 1 if old else 0))


def merge(one: State, other: State) -> State:
    """Keep the oldest account and the latest revision of each entry. Commutative, associative and idempotent."""
    accounts = filter(None, (one.account, other.account))
    return State(
        account=min(accounts, key=lambda account: (account.created_at, account.thumbprint), default=None),
        issued=_latest(one.issued, other.issued),
        own=_latest(one.own, other.own),
        orders=_latest(one.orders, other.orders),
    )


def _rank(entry: Certificate | Order) -> tuple[int, bytes]:
    return entry.revision, encode(entry)


def _latest(first: Mapping[str, Entry], second: Mapping[str, Entry]) -> dict[str, Entry]:
    return {**first, **{name: max(entry, first.get(name, entry), key=_rank) for name, entry in second.items()}}
