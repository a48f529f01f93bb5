"""Decide how the nodes reach each other, by trying their addresses before anything is installed.

- Members that hear each other keep their addresses, and are not probed.
- Machines that meet for the first time use a private network if one connects them all, and otherwise WireGuard.
- A cluster that already has several nodes never gets WireGuard unasked.
- Nodes use a public address without WireGuard only after `--no-encrypt`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.deploy.provision import paths, wireguard
from manor.deploy.provision.addresses import is_ipv6, is_on_private_link, is_private, ranked_addresses
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.errors import refuse_if
from manor.deploy.provision.preflight import Facts
from manor.deploy.provision.probe import PATIENT_ROUNDS, QUICK_ROUNDS, Arrivals, Party, probe
from manor.deploy.provision.record import NetworkChoice
from manor.deploy.provision.survey import Survey

_PORTS: Final = f"TCP and UDP {VERWALTER_PORT}, {CANTAL_PORT} and 61001-65535"
_DIRECT: Final = f"the nodes must reach each other without NAT on {_PORTS}"
_FAILURES_SHOWN: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkPlan:
    """How the nodes will reach each other. The maps are by login."""

    addresses: Mapping[str, str] = field(default_factory=dict)  # that work without WireGuard
    endpoints: Mapping[str, str] = field(default_factory=dict)  # for WireGuard, without the port
    adds_wireguard: bool = False  # unasked


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkPlanner:
    cluster: Cluster
    survey: Survey
    nodes: Sequence[Facts]  # each with its address by `--listen` or `choose_address`
    choice: NetworkChoice
    interface_given: bool

    def plan(self) -> NetworkPlan:
        """Choose the nodes' addresses, and whether to use WireGuard.

        Raises SetupFailed with what was observed, if the machines cannot reach each other.
        """
        plan = self._choose()
        if not (plan.adds_wireguard or self.cluster.file.wireguard_network or self.choice.no_encrypt):
            refuse_if(self._find_public_addresses(plan)[:_FAILURES_SHOWN])
        return plan

    def _choose(self) -> NetworkPlan:
        if len(self.nodes) < 2:
            return NetworkPlan()
        if self.cluster.file.wireguard_network is not None:
            return self._extend_mesh()
        if len(self.survey.logins) < 2:
            return self._first_contact(may_encrypt=not self.choice.no_encrypt)
        return self._extend_network()

    def _find_public_addresses(self, plan: NetworkPlan) -> list[str]:
        """Describe the public addresses at which other nodes would reach these."""
        if len(self.nodes) < 2 and not self.survey.unreachable:
            return []
        members = self.survey.record.live_members if self.survey.record else {}
        problems = []
        for node in self.nodes:
            address = plan.addresses.get(node.login, node.address)
            if is_private(address):
                continue
            remedy = "add --encrypt for WireGuard, or --no-encrypt to accept clear text for good"
            if node.name in members and is_private(old := members[node.name].address):
                problem = f"would move from {old} to the public address {address}; restore the private network, or"
            else:
                problem = f"traffic between the nodes would pass its public address {address} unencrypted;"
            problems.append(f"{node.login}: {problem} {remedy}")
        return problems

    def _first_contact(self, *, may_encrypt: bool) -> NetworkPlan:
        parties = [self._party(node) for node in self.nodes]
        found, failures = _try_direct(self.cluster, parties)
        if not failures and (
            not may_encrypt or all(is_on_private_link(node, found[node.login]) for node in self.nodes)
        ):
            return NetworkPlan(addresses=found)
        if not may_encrypt:
            refuse_if([*failures, f"{_DIRECT}; or add --encrypt, which also works through NAT and over IPv6"])
        endpoints, silence = self._try_endpoints(self.nodes)
        if failures and silence and not all(is_ipv6(node.address) for node in self.nodes):
            refuse_if([*failures, *silence, f"{_DIRECT}; or on UDP {wireguard.PORT}, for WireGuard"])
        return NetworkPlan(addresses={} if failures else found, endpoints=endpoints, adds_wireguard=True)

    def _extend_network(self) -> NetworkPlan:
        members = self.survey.require_record().members
        configured = self.survey.configured
        running = self.survey.seen_running
        unmoved = {
            node.login: node
            for node in self.nodes
            if node.name in configured and node.address == members[node.name].address
        }
        if not unmoved:
            return self._first_contact(may_encrypt=False)
        hub = max(unmoved.values(), key=lambda node: node.name in running)
        doubtful = [
            node for node in self.nodes if node is not hub and not (node.login in unmoved and node.name in running)
        ]
        if not doubtful or is_ipv6(hub.address):
            return NetworkPlan()
        found, failures = _try_direct(self.cluster, [_fixed_party(node) for node in (hub, *doubtful)])
        if not failures:
            return NetworkPlan(addresses=found)
        have_met = any(peer.hostname != name for name, state in configured.items() for peer in state.peers)
        if not have_met and not self.survey.unreachable and not unmoved.keys() <= found.keys():
            return self._first_contact(may_encrypt=not self.choice.no_encrypt)  # the first setup failed
        failed = [node for node in doubtful if node.login not in found]
        others, failures = _try_direct(self.cluster, [_fixed_party(hub), *map(self._party, failed)])
        if any(node.login not in others and node.login not in unmoved for node in failed):
            refuse_if([*failures, f"{_DIRECT}; or move the cluster with --listen INTERFACE or --encrypt"])
        return NetworkPlan(addresses=found | others)

    def _extend_mesh(self) -> NetworkPlan:
        """Find endpoints for new nodes and for those with a new address. The handshake has the last word."""
        known = {host.login: host.wireguard for host in self.cluster.file.hosts if host.wireguard is not None}

        def is_settled(node: Facts) -> bool:
            if (peer := known.get(node.login)) is None:
                return False
            if not peer.endpoint.endswith(f":{wireguard.PORT}") or is_ipv6(peer.host):  # the probe cannot try these
                return True
            is_own = peer.host in node.interfaces and len(known) > 1
            return is_own or peer.host == wireguard.ssh_destination(self.cluster, node.login)

        settled = {node.login: node for node in self.nodes if is_settled(node)}
        doubtful = [node for node in self.nodes if node.login not in settled]
        if self.interface_given or not doubtful:
            return NetworkPlan()
        found, _ = self._try_endpoints([*list(settled.values())[:1], *doubtful])
        return NetworkPlan(endpoints={login: address for login, address in found.items() if login not in settled})

    def _try_endpoints(self, nodes: Sequence[Facts]) -> tuple[dict[str, str], list[str]]:
        known = {host.login: host.wireguard.host for host in self.cluster.file.hosts if host.wireguard is not None}

        def party_of(node: Facts) -> Party:
            party = self._party(node)
            if self.interface_given:
                return party
            usable = [*filter(None, [wireguard.ssh_destination(self.cluster, node.login)]), *party.candidates]
            # A public address also serves a later node at another provider.
            usable.sort(
                key=lambda address: (node.interfaces.get(address) != self.choice.interface, is_private(address))
            )
            candidates = dict.fromkeys([known.get(node.login, ""), *usable])
            return replace(party, candidates=[address for address in candidates if address and not is_ipv6(address)])

        parties = list(map(party_of, nodes))
        arrivals = _observe(self.cluster, parties, wireguard.PORT, paths.reachable_addresses)
        silent = [party for party in parties[1:] if not paths.has_contact(parties[0], party, arrivals)]
        return paths.reachable_addresses(parties, arrivals), _describe(parties[0], silent, arrivals, wireguard.PORT)

    def _party(self, node: Facts) -> Party:
        if self.interface_given:
            return _fixed_party(node)
        return Party(
            login=node.login,
            candidates=ranked_addresses(node, self.choice.interface),
            own_addresses=frozenset(node.interfaces),
            opens_filter=node.has_ufw,
        )


def mesh_failures(cluster: Cluster, addresses: Mapping[str, str]) -> list[str]:
    """Try the addresses inside WireGuard, by login: a handshake does not show that a machine accepts the traffic."""
    parties = [
        Party(login=login, candidates=[address], own_addresses=frozenset([address]))
        for login, address in addresses.items()
    ]
    failures = _try_direct(cluster, parties)[1] if len(parties) > 1 else []
    return [*failures, "each node must accept the traffic on its interface manor0"] if failures else []


def _fixed_party(node: Facts) -> Party:
    party = Party(login=node.login, candidates=[], own_addresses=frozenset(node.interfaces), opens_filter=node.has_ufw)
    return party if is_ipv6(node.address) else replace(party, candidates=[node.address], source=node.address)


def _try_direct(cluster: Cluster, parties: Sequence[Party]) -> tuple[dict[str, str], list[str]]:
    """Return the addresses that work, and what was observed of the machines without one."""
    arrivals = _observe(cluster, parties, CANTAL_PORT, paths.direct_addresses)
    found = paths.direct_addresses(parties, arrivals)
    failed = [party for party in parties[1:] if party.login not in found]
    return found, _describe(parties[0], failed, arrivals, CANTAL_PORT)


def _observe(
    cluster: Cluster, parties: Sequence[Party], port: int, choose: Callable[[Sequence[Party], Arrivals], dict[str, str]]
) -> Arrivals:
    """Probe the addresses and return the arrivals.

    Unless every machine got its first choice, the probe is repeated for longer: a lost packet must not decide.
    """
    arrivals = probe(cluster.remote, parties, port, QUICK_ROUNDS)
    chosen = choose(parties, arrivals)
    if all(chosen.get(party.login) in party.candidates[:1] for party in parties):
        return arrivals
    return probe(cluster.remote, parties, port, PATIENT_ROUNDS)


def _describe(hub: Party, failed: Sequence[Party], arrivals: Arrivals, port: int) -> list[str]:
    lines = [line for party in failed[:_FAILURES_SHOWN] for line in paths.describe_failures(hub, party, arrivals, port)]
    if others := ", ".join(party.login for party in failed[_FAILURES_SHOWN:]):
        lines.append(f"{others}: no connection with {hub.login} either")
    return lines
