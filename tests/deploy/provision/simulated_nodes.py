"""Nodes in memory, and administrators' computers that run the real cores against them."""

import itertools

from msgspec.structs import replace

from manor.deploy.provision import credentials, planning
from manor.deploy.provision.clusters import ClusterFile, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.keyring import live_keys, with_file
from manor.deploy.provision.node_state import NodeState, Peer, absorb
from manor.deploy.provision.record import live_tokens, with_tokens, without_member
from manor.deploy.provision.survey import publish, survey_cluster
from manor.http.trust.tokens import TokenEntry
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY

_serials = itertools.count(1)


def new_secret():
    return f"{next(_serials):064x}"


def new_token(name, role="deployer"):
    return TokenEntry(name=name, role=role, hash=f"scrypt:2:{'0' * 32}:{new_secret()}")


class Interrupted(Exception):
    """The command was killed."""


class Machines:
    def __init__(self, *names):
        self.states = {name: NodeState(name=name) for name in names}
        self.down = set()
        self.steps_left = None  # until the command is killed
        self.after_step = lambda: None

    def read(self, logins):
        peers = tuple(Peer(name, (), name not in self.down) for name in self.running())
        return {
            login: replace(self.states[login], peers=peers)
            if login in self.states and login not in self.down
            else f"{login}: no route to host"
            for login in logins
        }

    def write(self, logins, record):
        for login in logins:
            self.install(login, record)
        return {}

    def install(self, name, incoming):
        """Write the files and then the record, as `NodeStore.install` does."""
        state = self.states[name]
        record = absorb(incoming, state)
        files = replace(
            state,
            node_key="ab",
            cluster_keys=live_keys(record.cluster_keys),
            tokens=live_tokens(record),
            secret_keys={path: live_keys(keyring) for path, keyring in record.secret_keys.items()},
        )
        for step in [replace(files, record=record)] if state.is_blank else [files, replace(files, record=record)]:
            if self.steps_left == 0:
                raise Interrupted
            self.steps_left = self.steps_left and self.steps_left - 1
            self.states[name] = step
            self.after_step()

    def running(self):
        return {name: state for name, state in self.states.items() if name not in self.down and not state.is_blank}

    def sync(self):
        """Let every node fetch from the members that have sealed their record for it."""
        for name in [*self.running()] * 2:
            for other, state in self.running().items():
                own = self.states[name].record
                if other in own.live_members and name in state.record.live_members:
                    self.install(name, state.record)


class Computer:
    def __init__(self, machines):
        self.machines, self.file = machines, ClusterFile()

    def survey(self, *named):
        return survey_cluster(self.machines, self.file, named)

    def setup(self, *named):
        survey = self.survey(*named)
        logins = planning.logins_to_set_up(survey)
        record = survey.record or planning.new_record("test", self.file, new_secret(), default_sandbox=True)
        if not record.secret_keys:
            record = replace(record, secret_keys={DEFAULT_SANDBOX_KEY: with_file({}, [new_secret()])})
        hosts = tuple(Host(login=login, name=login, address=login) for login in logins)
        record = planning.with_hosts(record, hosts, dict.fromkeys(logins, "ab"))
        self.file.hosts = (*hosts, *(Host(login=name, name=name, address=name) for name in survey.unreachable))
        for login in filter(survey.is_returning, logins):
            self.machines.states[login] = NodeState(name=login, secret_keys=self.machines.states[login].secret_keys)
        self.machines.write(logins, record)
        self.file.id = record.id

    def login(self, host, entry):
        self._change(lambda record: with_tokens(record, [entry]), host)

    def create(self, entry):
        self._change(lambda record: with_tokens(record, [entry]))

    def revoke(self, name):
        self._change(lambda record: credentials.revoke_tokens(record, name))

    def remove(self, name):
        survey = self.survey()
        survey.reached.pop(name, None)
        publish(self.machines, survey, without_member(survey.require_record(), name))
        self.file.hosts = tuple(host for host in survey.hosts() if host.name != name)
        if name not in self.machines.down:
            self.machines.states[name] = NodeState(name=name)

    def rotate(self):
        credentials.rotate_keys(
            self.machines, self.survey(), new_secret(), {DEFAULT_SANDBOX_KEY: new_secret()}, lambda _: None
        )

    def _change(self, change, *named):
        survey = self.survey(*named)
        if survey.joining:
            raise SetupFailed("not a member")
        record = change(credentials.require_current_release(survey))
        publish(self.machines, survey, record)
        self.file.hosts, self.file.id = survey.hosts(), record.id
