"""Seeded random commands from two computers, with nodes down, interruptions, manual edits and lost laptops."""

import contextlib
import os
import random

import pytest
from msgspec.structs import replace

from manor.deploy.provision import credentials, node_state
from manor.deploy.provision.errors import SetupFailed
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY
from tests.deploy.provision.simulated_nodes import Computer, Interrupted, Machines, new_token

NAMES = ("a", "b", "c", "d")
SEQUENCES = int(os.environ.get("MANOR_SEQUENCES", "60"))
COMMANDS = 30


class Story:
    """Runs commands, and remembers what the successful ones have promised."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.machines = Machines(*NAMES)
        self.computers = [Computer(self.machines), Computer(self.machines)]
        self.members = set(NAMES[: self.random.randint(1, 4)])
        self.valid, self.revoked, self.retired, self.removed, self.identities = set(), set(), set(), set(), set()
        self.computers[0].setup(*sorted(self.members))
        self.machines.after_step = self.check_nodes_understand_each_other

    def run(self):
        commands = [self.setup, self.add, self.login, self.create, self.revoke, self.rotate, self.remove]
        events = [self.power, self.lose_laptop, self.edit_tokens]
        for _ in range(COMMANDS):
            step = self.random.choice(commands + events)
            if step in commands and self.random.random() < 0.3:
                self.machines.steps_left = self.random.randrange(20 if step == self.rotate else 6)
            with contextlib.suppress(SetupFailed, Interrupted):
                step(self.random.choice(self.computers))
            self.machines.steps_left = None
            self.check_promises()

    def nodes(self):
        return {name: state for name, state in self.machines.running().items() if name in self.members}

    def setup(self, computer):
        computer.setup()

    def add(self, computer):
        name = self.random.choice(NAMES)
        if name not in self.machines.down and self.nodes():
            self.removed.discard(name)
            computer.setup(self.random.choice(sorted(self.nodes())), name)
            self.members.add(name)

    def login(self, computer):
        entry = new_token(self.random.choice(["ann", "bob"]), "admin")
        computer.login(self.random.choice(NAMES), entry)
        self.valid.add(entry)

    def create(self, computer):
        entry = new_token("ci")
        computer.create(entry)
        self.valid.add(entry)

    def revoke(self, computer):
        name = self.random.choice(["ann", "bob", "ci"])
        entries = {entry for entry in self.valid if entry.name == name}
        self.valid -= entries
        computer.revoke(name)
        self.revoked |= entries

    def rotate(self, computer):
        before = {key for state in self.nodes().values() for key in state.cluster_keys}
        computer.rotate()
        self.retired |= before

    def remove(self, computer):
        name = self.random.choice(sorted(self.members))
        if len(self.nodes().keys() - {name}) >= 1 and self.machines.steps_left is None:
            computer.remove(name)
            self.members.remove(name)
            self.removed.add(name)

    def power(self, _):
        """One node at most is down, so that somebody has seen each change."""
        if not self.machines.down:
            self.machines.down.add(self.random.choice(NAMES))
            return
        self.machines.down.clear()
        self.machines.after_step = lambda: None  # a node that missed a rotation is isolated until it has caught up
        self.machines.sync()
        self.machines.after_step = self.check_nodes_understand_each_other

    def lose_laptop(self, computer):
        self.computers[self.computers.index(computer)] = Computer(self.machines)

    def edit_tokens(self, computer):
        """`verwalter-ctl token create` on one node, and then a setup."""
        for name, state in list(self.nodes().items())[:1]:
            entry = new_token("ci")
            self.machines.states[name] = replace(state, tokens=(*state.tokens, entry))
            computer.setup(name)
            self.valid.add(entry)

    def check_nodes_understand_each_other(self):
        for sender in self.nodes().values():
            for receiver in self.nodes().values():
                assert sender.cluster_keys[0] in receiver.cluster_keys, "a node is cut off"
                assert sender.secret_keys[DEFAULT_SANDBOX_KEY][0] in receiver.secret_keys[DEFAULT_SANDBOX_KEY]

    def check_promises(self):
        self.identities |= {state.secret_keys[DEFAULT_SANDBOX_KEY][0] for state in self.nodes().values()}
        for state in self.nodes().values():
            assert self.valid <= set(state.tokens), "a valid token does not work"
            assert not self.revoked & set(state.tokens), "a revoked token works"
            assert not self.retired & set(state.cluster_keys), "a retired key works"
            assert not self.removed & state.record.live_members.keys(), "a removed node is back"
            assert self.identities <= set(state.secret_keys[DEFAULT_SANDBOX_KEY]), "secrets cannot be decrypted"


def explore(sequences):
    for seed in range(sequences):
        try:
            Story(seed).run()
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.slow
def test_valid_credentials_work_and_revoked_ones_do_not():
    explore(SEQUENCES)


def without_tombstones(record, hashes):
    return replace(record, tokens={key: token for key, token in record.tokens.items() if key not in set(hashes)})


def in_one_step(*arguments, steps=credentials.rotation_steps):
    return list(steps(*arguments))[-1:]


@pytest.mark.parametrize(
    ("module", "name", "defect", "finding"),
    [
        (credentials, "without_tokens", without_tombstones, "a revoked token works"),
        (node_state, "with_tokens", lambda record, _: record, "a valid token does not work"),
        (credentials, "rotation_steps", in_one_step, "a node is cut off"),
        (credentials, "retire_others", lambda keyring, _: keyring, "a retired key works"),
    ],
)
def test_a_planted_defect_is_found(monkeypatch, module, name, defect, finding):
    monkeypatch.setattr(module, name, defect)
    with pytest.raises(AssertionError, match=finding):
        explore(60)
