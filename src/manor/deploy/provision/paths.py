"""What a probe's arrivals mean: which addresses work, and what happened to the others. The first party is the hub."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.deploy.provision.probe import Arrivals, Party


def direct_addresses(parties: Sequence[Party], arrivals: Arrivals) -> dict[str, str]:
    """Return the addresses, by login, on the hub's best network among those that connect the most machines.

    Nodes know each other by source address, so both directions must use the same pair, without NAT.
    """
    hub, *others = parties

    def source_of(sender: Party, receiver: Party, target: str) -> str | None:
        arrival = arrivals.get((sender.login, receiver.login, target))
        return arrival.source if arrival and arrival.is_accepted else None

    def network_of(hub_address: str) -> dict[str, str]:
        found = {hub.login: hub_address}
        for other in others:
            address = source_of(other, hub, hub_address)
            if address and address in other.candidates and source_of(hub, other, address) == hub_address:
                found[other.login] = address
        return found

    return max(map(network_of, hub.candidates), key=len, default={})


def reachable_addresses(parties: Sequence[Party], arrivals: Arrivals) -> dict[str, str]:
    """Return the best address at which each machine receives datagrams, also through NAT. Some may have none."""
    found = {}
    for party in parties:
        senders = parties[1:] if party is parties[0] else parties[:1]
        counts = {}
        for address in party.candidates:
            attempts = (arrivals.get((sender.login, party.login, address)) for sender in senders)
            seen = [arrival for arrival in attempts if arrival]
            if seen:
                counts[address] = (sum(arrival.is_accepted for arrival in seen), len(seen))
        if counts:
            found[party.login] = max(counts, key=counts.__getitem__)
    return found


def has_contact(first: Party, second: Party, arrivals: Arrivals) -> bool:
    """Return whether either accepts the other's datagrams, which is enough for a WireGuard handshake."""
    attempts = (
        arrivals.get((sender.login, receiver.login, address))
        for sender, receiver in ((first, second), (second, first))
        for address in receiver.candidates
    )
    return any(arrival and arrival.is_accepted for arrival in attempts)


def describe_failures(first: Party, second: Party, arrivals: Arrivals, port: int) -> Iterator[str]:
    """Say what was observed between two machines that have no working pair of addresses."""
    for sender, receiver in ((first, second), (second, first)):
        outcomes = []
        for address in receiver.candidates:
            arrival = arrivals.get((sender.login, receiver.login, address))
            if arrival is None:
                outcome = "does not arrive"
            elif not arrival.is_accepted:
                outcome = f"arrives from {arrival.source}, but this machine drops it (see `nft list ruleset` there)"
            elif arrival.source not in sender.own_addresses:
                outcome = f"arrives through NAT, from {arrival.source}"
            else:
                outcome = f"arrives from {arrival.source}"
            outcomes.append(f"to {address}:{port} {outcome}")
        observed = f"UDP from {sender.login} {'; '.join(outcomes)}" if outcomes else "has no IPv4 address"
        yield f"{receiver.login}: {observed}"
