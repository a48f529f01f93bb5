"""Refuse a machine that was made from a node's image, and would be taken for that node."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from manor.deploy.provision.node_state import NodeState

NEW_ID: Final = "`rm -f /etc/machine-id /var/lib/dbus/machine-id && systemd-machine-id-setup`"


def clone_problems(named: Sequence[str], states: Mapping[str, NodeState], absent: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each named machine that shares its identity with another node.

    `states` has every machine that was read, by login, and `absent` the logins of unreachable members, by name.
    """
    nodes = {login: state for login, state in states.items() if not state.is_blank}
    names = {peer.id: peer.hostname for state in nodes.values() for peer in state.peers if peer.id}
    for login in named:
        state = states[login]
        for other, node in nodes.items():
            if (shared := _shared_identity(state, node)) and not _is_same_machine(state, node):
                yield (
                    f"{login}: has the {shared} of {other} (cloned?); "
                    f"on the copy, purge manor if it is installed, run {NEW_ID}, set another host name and reboot"
                )
        if (name := names.get(state.machine_id, "")) in absent and name != state.name:
            yield (
                f"{login}: has the machine id of {name}, which does not respond as {absent[name]}; if it is that "
                f"machine, run `hostnamectl hostname {name}` there, and if it is a copy, {NEW_ID} and reboot"
            )


def _shared_identity(state: NodeState, node: NodeState) -> str | None:
    if state.machine_id and state.machine_id == node.machine_id:
        return "machine id"
    if not state.is_blank and state.name == node.name:
        return "node name"
    return "node key" if state.node_key and state.node_key == node.node_key else None


def _is_same_machine(first: NodeState, second: NodeState) -> bool:
    """Return whether two logins lead to one machine. Link-local addresses come and go with its containers."""
    differing = set(first.addresses) ^ set(second.addresses)
    return first.machine_id == second.machine_id and all(address.startswith("fe80:") for address in differing)
