"""`manor key rotate` right after a node has died, while gossip still lists it as available."""

import contextlib

from msgspec.structs import replace

from manor.deploy.client import wait
from manor.deploy.provision import administration
from manor.deploy.provision.clusters import Cluster
from tests.deploy.client.clock import VirtualClock
from tests.deploy.provision.simulated_nodes import Computer, Machines


class SlowToNotice(Machines):
    stale_reads = 0

    def read(self, logins):
        states = super().read(logins)
        self.stale_reads -= 1
        if self.stale_reads >= 0:
            dead = [replace(peer, hostname="c") for peer in states["a"].peers[:1]]
            states["a"] = replace(states["a"], peers=(*states["a"].peers, *dead))
        return states

    def locked(self, _survey):
        return contextlib.nullcontext()


def test_the_rotation_waits_until_the_failure_is_detected(monkeypatch, tmp_path):
    machines = SlowToNotice("a", "b", "c")
    computer = Computer(machines)
    computer.setup("a", "b", "c")
    old_keys, warnings = machines.states["a"].cluster_keys, []
    machines.down, machines.stale_reads = {"c"}, 3
    monkeypatch.setattr(administration, "SshNodes", lambda _: machines)
    monkeypatch.setattr(wait, "clock", VirtualClock())
    administration.rotate(Cluster("default", tmp_path / "unsaved", computer.file), print, warnings.append)
    assert set(machines.states["a"].cluster_keys).isdisjoint(old_keys)
    assert warnings == ["c: no route to host; c fetches the change from the other nodes when it is back"]
