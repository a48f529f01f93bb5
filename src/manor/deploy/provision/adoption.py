"""Work out a cluster's record from its nodes, also from those that a release without records has set up.

Where a node's files differ from its own record, they were edited by hand, and the difference is merged in. A machine
that the others have removed is not merged, whatever its own record says.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from functools import reduce

from msgspec.structs import replace

from manor.deploy.provision.clusters import DEFAULT, ClusterFile
from manor.deploy.provision.keyring import Key, KeyState, fingerprint, with_file
from manor.deploy.provision.node_state import NodeState, absorb
from manor.deploy.provision.record import Member, Record, Settings, merge_records, with_member
from manor.deploy.provision.wireguard_peer import WireguardPeer
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY


def is_same_cluster(first: NodeState, second: NodeState) -> bool:
    if first.record is not None and second.record is not None:
        return first.record.id == second.record.id
    return not _known_keys(first).isdisjoint(_known_keys(second))


def _known_keys(state: NodeState) -> set[str]:
    return {*map(fingerprint, state.cluster_keys), *(state.record.cluster_keys if state.record else ())}


def adopt(nodes: Mapping[str, NodeState], saved: ClusterFile) -> Record:
    """Combine what the nodes of one cluster know. `nodes` is by login; none is blank."""
    records = _records_of_members([state for state in nodes.values() if state.record is not None])
    record = reduce(merge_records, records) if records else _infer_record(list(nodes.values()), saved)
    members = {login: state for login, state in nodes.items() if not records or _is_member(state, record)}
    record = reduce(absorb, members.values(), _without_stray_keys(record, list(members.values())))
    if not records:
        for host in saved.hosts:
            member = Member(login=host.login, address=host.address, wireguard=host.wireguard)
            record = with_member(record, host.name, member)
    for login, state in members.items():
        if state.name not in record.members:
            record = with_member(record, state.name, _infer_member(login, state, list(members.values())))
    return record


def _records_of_members(states: Sequence[NodeState]) -> list[Record]:
    """Return the records of all machines but those removed while they were down, which have no say.

    A machine cannot vouch for itself. If some have removed each other, the larger side wins, and then the first.
    """

    def votes_against(state: NodeState) -> int:
        others = [other.record for other in states if other is not state and other.record is not None]
        if not others or not reduce(merge_records, others).has_removed(state.name):
            return 0
        return sum(record.has_removed(state.name) for record in others)

    records = [state.record for state in states if state.record is not None]
    removed = {name for record in records for name, member in record.members.items() if member.removed}
    suspects = [state for state in reversed(states) if state.name in removed and votes_against(state)]
    if not suspects:
        return records
    merged = reduce(merge_records, records)
    outsider = max(suspects, key=lambda state: (merged.has_removed(state.name), votes_against(state)))
    return _records_of_members([state for state in states if state is not outsider])


def _is_member(state: NodeState, record: Record) -> bool:
    """Return whether a machine is a current member.

    An older release's removal leaves no tombstone, so its nodes count only if the record lists them.
    """
    return state.name in record.live_members or (state.record is not None and not record.has_removed(state.name))


def _without_stray_keys(record: Record, states: Sequence[NodeState]) -> Record:
    """Retire the cluster keys that only a minority of the nodes has.

    A key that has replaced the cluster's on a minority of the nodes is a mistake, not a rotation.
    """
    known = set(record.cluster_keys)
    astray = [state for state in states if known.isdisjoint(map(fingerprint, state.cluster_keys))]
    others = {secret for state in states if state not in astray for secret in state.cluster_keys}
    if 2 * len(astray) >= len(states):
        return record
    stray = {secret for state in astray for secret in state.cluster_keys} - others
    retired = dict.fromkeys(map(fingerprint, stray), Key(KeyState.RETIRED, 0, ""))
    return replace(record, cluster_keys=record.cluster_keys | retired)


def _infer_record(states: Sequence[NodeState], saved: ClusterFile) -> Record:
    """Build a record from the files of nodes that have none.

    It keeps only the keys in use: in the middle of a manual rotation, some nodes still list the old one.
    """
    signing = [state.cluster_keys[0] for state in states]
    shared = [key for key in states[0].cluster_keys if all(key in state.cluster_keys for state in states)]
    keys = list(dict.fromkeys([*(key for key in shared if key in signing), *shared, *signing]))
    mesh = next(filter(None, map(_mesh_interface, states)), None)
    return Record(
        id=fingerprint(keys[0]),
        name=next(filter(None, (state.daemon_option("--cluster-name") for state in states)), DEFAULT),
        cluster_keys=with_file({}, keys),
        settings=Settings(
            default_sandbox=_infer_default_sandbox(states, saved),
            wireguard_network=str(mesh.network) if mesh else saved.wireguard_network,
            etc="" if saved.etc is not None or any(state.has_etc for state in states) else None,
        ),
    )


def _infer_default_sandbox(states: Sequence[NodeState], saved: ClusterFile) -> bool:
    """Return whether the cluster uses the default sandbox.

    The computer that set the nodes up knows the setting: `--no-default-sandbox` leaves the files in place.
    """
    if saved.default_sandbox or any(host.options for host in saved.hosts):
        return saved.default_sandbox
    return all(
        state.sandboxes.get("default-sandbox") == DEFAULT_SANDBOX_KEY and not state.has_fixed_roles for state in states
    )


def _infer_member(login: str, state: NodeState, states: Sequence[NodeState]) -> Member:
    address, peer = state.daemon_option("--host") or "", None
    if mesh := _mesh_interface(state):
        pattern = rf"PublicKey = (\S+)\nAllowedIPs = {re.escape(str(mesh.ip))}/32\nEndpoint = (\S+)"
        if found := re.search(pattern, "\n".join(other.wireguard for other in states)):
            peer = WireguardPeer(address=str(mesh.ip), public_key=found[1], endpoint=found[2])
    return Member(login=login, address=address, wireguard=peer, node_key=state.node_key)


def _mesh_interface(state: NodeState) -> ipaddress.IPv4Interface | None:
    found = re.search(r"(?m)^Address = (\S+)", state.wireguard)
    try:
        return ipaddress.IPv4Interface(found[1]) if found else None
    except ValueError:
        return None
