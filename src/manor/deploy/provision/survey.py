"""Find all nodes of a cluster, starting from any of them, and publish changes of its record."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, runtime_checkable

from manor.deploy.client.protocol_check import check_protocols
from manor.deploy.client.wait import Done, Outcome, Waiting, poll
from manor.deploy.provision.adoption import adopt, is_same_cluster
from manor.deploy.provision.clones import clone_problems
from manor.deploy.provision.clusters import ClusterFile, Host
from manor.deploy.provision.errors import NothingReached, SetupFailed, TwoClusters, refuse_if
from manor.deploy.provision.joining import FAILURE_DETECTED_WITHIN_S
from manor.deploy.provision.node_state import CLUSTER_KEY, NodeState
from manor.deploy.provision.record import Record, without_member

NOT_SET_UP: Final = "has no cluster key; run `manor setup`"


class Nodes(Protocol):
    """Root access to machines, by login."""

    def read(self, logins: Sequence[str]) -> Mapping[str, NodeState | str]:
        """Return each machine's state, or the message that says why it cannot be read."""

    def write(self, logins: Sequence[str], record: Record) -> Mapping[str, str]:
        """Have each node merge the record into its own and apply it. Returns the messages of those that failed."""


@runtime_checkable
class _RemoteNodes(Protocol):
    """`Nodes` that need a connection to each machine."""

    def has_failed_to_connect(self, login: str) -> bool: ...


@dataclass(slots=True, kw_only=True)
class Survey:
    """A cluster as its reachable nodes describe it. The maps are by host name."""

    record: Record | None = None  # None if no machine that was reached belongs to a cluster
    logins: dict[str, str] = field(default_factory=dict)  # of all members, as this computer reaches them
    reached: dict[str, NodeState] = field(default_factory=dict)  # members; blank if one was reinstalled
    unreachable: dict[str, str] = field(default_factory=dict)  # the other members, with the reason
    unlisted: dict[str, str] = field(default_factory=dict)  # running nodes that are neither recorded nor reachable
    joining: dict[str, NodeState] = field(default_factory=dict)  # by login: named machines that are not members
    dropped: list[str] = field(default_factory=list)  # logins of saved hosts that are no longer members
    error_type: type[SetupFailed] = SetupFailed  # for a command that cannot go on with these machines

    @property
    def configured(self) -> dict[str, NodeState]:
        return {name: state for name, state in self.reached.items() if not state.is_blank}

    @property
    def seen_running(self) -> set[str]:
        """The nodes that the reached members hear from."""
        return {peer.hostname for state in self.configured.values() for peer in state.peers if peer.available}

    @property
    def has_majority(self) -> bool:
        return 2 * len(self.configured) > len(self.logins)

    def is_returning(self, login: str) -> bool:
        """Return whether a named machine has keys and tokens of an earlier membership, which must not be merged."""
        return login in self.joining and not self.joining[login].is_blank and bool(self.configured)

    def require_record(self) -> Record:
        if self.record is None:
            reasons = [*self.unreachable.values(), *(f"{login}: {NOT_SET_UP}" for login in self.joining)]
            raise self.error_type(
                "\n".join(reasons) or "none of the saved hosts is a node any more; run `manor login HOST`"
            )
        return self.record

    def hosts(self) -> tuple[Host, ...]:
        """Describe the members for cluster.yaml."""
        members = self.require_record().members
        return tuple(
            Host(
                login=login,
                name=name,
                address=members[name].address,
                options=self.reached[name].options if name in self.reached else {},
                wireguard=members[name].wireguard,
                serial=members[name].serial,
            )
            for name, login in self.logins.items()
        )


def _error_type(nodes: Nodes, logins: Collection[str]) -> type[SetupFailed]:
    """Return the kind of error for a command that cannot go on with what it has read from these machines."""
    if logins and isinstance(nodes, _RemoteNodes) and all(map(nodes.has_failed_to_connect, logins)):
        return NothingReached
    return SetupFailed


def survey_cluster(nodes: Nodes, saved: ClusterFile, named: Sequence[str] = ()) -> Survey:
    """Read the saved hosts, the named ones, and every node that they know of. Changes nothing.

    Raises:
        OtherProtocol: a member has another protocol number, and the command would change something.
        TwoClusters: the machines belong to different clusters.
        SetupFailed: a named machine cannot be read, or is a copy of a node.
    """
    start = list(dict.fromkeys([*named, *(host.login for host in saved.hosts)]))
    read = dict(nodes.read(start))
    if failures := [reason for login in named if isinstance(reason := read[login], str)]:
        raise _error_type(nodes, start)("\n".join([*failures, "nothing was changed"]))
    while ours := _one_cluster(read, saved, named, start):
        record = adopt(ours, saved)
        candidates = _candidate_logins(record, ours, saved, start)
        found = {state.name for state in ours.values()}
        untried = (
            [login for login in logins if login not in read] for name, logins in candidates.items() if name not in found
        )
        if not (pending := list(dict.fromkeys(logins[0] for logins in untried if logins))):
            survey = _describe(record, read, ours, candidates, saved, named)
            check_protocols({name: state.protocol for name, state in survey.configured.items()})
            states = {login: state for login, state in read.items() if isinstance(state, NodeState)}
            refuse_if(clone_problems(named, states, {name: survey.logins[name] for name in survey.unreachable}))
            return survey
        read |= nodes.read(pending)
    return Survey(
        unreachable={host.name: reason for host in saved.hosts if isinstance(reason := read[host.login], str)},
        joining={login: state for login in named if isinstance(state := read[login], NodeState)},
        dropped=[login for login in start if login not in named and isinstance(read[login], NodeState)],
        error_type=_error_type(nodes, start),
    )


def survey_after_failures(nodes: Nodes, saved: ClusterFile, named: Sequence[str] = ()) -> Survey:
    """Read the cluster, once its members have had the time to notice which of the unreachable ones are down."""

    def check(waited_s: float) -> Outcome[Survey]:
        survey = survey_cluster(nodes, saved, named)
        doubtful = sorted(survey.seen_running.intersection(survey.unreachable))
        if doubtful and waited_s <= FAILURE_DETECTED_WITHIN_S:
            return Waiting(f"the cluster to find out whether {', '.join(doubtful)} is down")
        return Done(survey)

    return poll(check, within_s=math.inf, every_s=2.0)


def _one_cluster(
    read: Mapping[str, NodeState | str], saved: ClusterFile, named: Sequence[str], start: Sequence[str]
) -> dict[str, NodeState]:
    """Select the nodes of our cluster. A guessed or outdated login may lead to another one's."""
    keyed = {login: state for login, state in read.items() if isinstance(state, NodeState) and not state.is_blank}
    if not keyed:
        return {}
    recorded = [login for login, state in keyed.items() if state.record is not None]
    known = [login for login in recorded if (record := keyed[login].record) and record.id == saved.id]
    first = next(login for login in [*known, *recorded, *keyed] if login in start)
    if saved.id is not None and first in recorded and first not in known:
        raise TwoClusters(
            f"{first} belongs to another cluster than the one saved under this name; "
            "choose a new name with --cluster\nnothing was changed"
        )
    ours = {login: state for login, state in keyed.items() if is_same_cluster(keyed[first], state)}
    for login in named if known else start:
        if login in keyed and login not in ours:
            raise TwoClusters(
                f"{first} and {login} belong to different clusters; to move {login}, remove it from its cluster "
                f"first, or delete {CLUSTER_KEY} there\nnothing was changed"
            )
    return ours


def _candidate_logins(
    record: Record, ours: Mapping[str, NodeState], saved: ClusterFile, start: Sequence[str]
) -> dict[str, list[str]]:
    """List the ways to reach each node. Another administrator's ssh aliases and user may not work here."""
    user = start[0][: start[0].rfind("@") + 1]
    candidates = {}
    for name, member in record.live_members.items():
        address = member.wireguard.host if member.wireguard else member.address
        candidates[name] = [user + member.login.rpartition("@")[2], member.login, user + (address or name), user + name]
    renamed = {state.hostname for state in ours.values() if state.is_renamed}  # an older cantal announces these
    for state in ours.values():
        for peer in (peer for peer in state.peers if peer.hostname not in renamed):
            if peer.available and peer.hostname not in record.members and state.name in record.live_members:
                addresses = [address.rpartition(":")[0].strip("[]") for address in peer.addresses[:1]]
                candidates[peer.hostname] = [user + host for host in (peer.hostname, *addresses)]
    remote = {name: [login for login in logins if " " not in login] for name, logins in candidates.items()}
    return remote | {host.name: [host.login] for host in saved.hosts if host.name in candidates}


def _describe(
    record: Record,
    read: Mapping[str, NodeState | str],
    ours: Mapping[str, NodeState],
    candidates: Mapping[str, Sequence[str]],
    saved: ClusterFile,
    named: Sequence[str],
) -> Survey:
    survey = Survey(record=record)
    blank = {login: state for login, state in read.items() if isinstance(state, NodeState) and state.is_blank}
    has_records = any(state.record is not None for state in ours.values())
    login_of = {state.name: login for login, state in reversed([*ours.items(), *blank.items()])}
    for name in dict.fromkeys([*(host.name for host in saved.hosts), *candidates]):
        if name not in candidates:
            continue
        login = login_of.get(name, candidates[name][0])
        state = read[login]
        is_replaced = login in ours and ours[login].name != name and any(host.login == login for host in saved.hosts)
        if name not in record.members:
            if login not in named:
                survey.unlisted[name] = state if isinstance(state, str) else f"{login}: is not a recorded member"
        elif is_replaced or (login in blank and not has_records):  # an older release's removal leaves no tombstone
            survey.record = record = without_member(record, name)
        elif name in login_of:
            assert isinstance(state, NodeState)
            survey.logins[name], survey.reached[name] = login, state
        else:
            survey.logins[name] = login
            survey.unreachable[name] = state if isinstance(state, str) else f"{login}: is no longer the node {name}"
    machines = {(state.name, state.machine_id) for state in survey.reached.values()}
    for login in named:
        if isinstance(state := read[login], NodeState) and (state.name, state.machine_id) not in machines:
            survey.joining[login] = state
    for name, login in list(survey.logins.items()):
        if name in survey.unreachable and login in survey.joining:  # reinstalled under another host name
            survey.record = record = without_member(record, name)
            del survey.logins[name], survey.unreachable[name]
    current = {*survey.logins.values(), *named}
    survey.dropped = [
        host.login for host in saved.hosts if host.name not in survey.logins and host.login not in current
    ]
    return survey


def publish(nodes: Nodes, survey: Survey, record: Record) -> dict[str, str]:
    """Write the record to every reachable member. Returns why the others do not have it, by host name.

    Raises:
        SetupFailed: no node took it.
    """
    targets = {survey.logins[name]: name for name in survey.configured}
    failed = nodes.write(list(targets), record)
    if len(failed) == len(targets):
        raise SetupFailed("\n".join([*failed.values(), *survey.unreachable.values()]) or "no member is reachable")
    survey.record = record
    return survey.unreachable | survey.unlisted | {targets[login]: reason for login, reason in failed.items()}
