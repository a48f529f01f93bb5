"""Packet loss, partitions and delay, set up inside the nodes' network namespaces. Clients are not affected."""

import contextlib
import os
import signal
import subprocess
import threading
from pathlib import Path

from tests.chaos.nodes import NotApplicable
from tests.waiting import NODE_ERRORS, wait_until

DELAYED = 1  # the mark of a packet that has passed wirefilter


class Network:
    def __init__(self, nodes):
        self.losses = []  # (sender, receiver, percent)
        self._nodes = nodes
        self._lock = threading.Lock()
        self._delaying = {name: threading.Lock() for name in nodes}

    def cut_links(self):
        """Return the pairs of nodes that cannot exchange packets in at least one direction."""
        return {frozenset(loss[:2]) for loss in list(self.losses) if loss[2] == 100}

    @contextlib.contextmanager
    def losing(self, links, percent=100):
        added = [(sender, receiver, percent) for sender, receiver in links]
        self.losses += added
        try:
            self.apply()
            yield
        finally:
            for loss in added:
                self.losses.remove(loss)
            self.apply()

    def apply(self):
        """Write the current losses to every running node. A boot clears them."""
        with self._lock:
            for name, node in self._nodes.items():
                rules = "".join(
                    f"ip saddr {self._nodes[sender].address} numgen random mod 1000 <= {percent * 10 - 1} drop; "
                    for sender, receiver, percent in list(self.losses)
                    if receiver == name
                )
                with contextlib.suppress(NotApplicable):
                    _set_chains(node.pid, "chaos_loss", {"ingress device eth0": rules})

    @contextlib.contextmanager
    def delaying(self, node, delay_ms):
        """Divert what the node sends to its peers through wirefilter, between two TAP devices, and back to eth0.

        Received packets would arrive on the wrong interface, where lithos drops service traffic as forged.
        """
        boot = node.pid
        if not self._delaying[node.name].acquire(blocking=False):
            raise NotApplicable("it is delayed already")
        peers = ", ".join(other.address for other in self._nodes.values())
        wire = f"dpipe vde_plug tap://slow0 = wirefilter -d {delay_ms}+{delay_ms // 4} = vde_plug tap://slow1".split()
        with contextlib.ExitStack() as stack:
            stack.callback(self._delaying[node.name].release)
            quiet = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
            group = stack.enter_context(subprocess.Popen([*_enter(boot), *wire], process_group=0, **quiet))
            stack.callback(os.killpg, group.pid, signal.SIGKILL)
            wait_until(
                lambda: node.pid != boot or node.run("ip", "link").count("slow") == 2,
                "TAP devices",
                within_s=30,
                tolerate=NODE_ERRORS,
            )
            node.run("ip", "-batch", "-", input="link set slow0 up\nlink set slow1 up\n")
            chains = {
                "egress device eth0": f'ip daddr {{ {peers} }} meta mark != {DELAYED} fwd to "slow0"; ',
                "ingress device slow1": f'ip daddr {{ {peers} }} meta mark set {DELAYED} fwd to "eth0"; ',
            }
            _set_chains(boot, "chaos_delay", chains)
            try:
                yield
            finally:
                with contextlib.suppress(NotApplicable):
                    _set_chains(node.pid, "chaos_delay", {})


def _enter(boot):
    return ["nsenter", f"--net=/proc/{boot}/ns/net"]


def _set_chains(boot, table, rules_by_hook):
    script = f"table netdev {table}\ndelete table netdev {table}\n"
    for hook, rules in rules_by_hook.items():
        if rules:
            chain = f"chain {hook.split()[0]}_packets {{ type filter hook {hook} priority 0; {rules} }}"
            script += f"table netdev {table} {{ {chain}; }}\n"
    done = subprocess.run([*_enter(boot), "nft", "-f", "-"], input=script, text=True, capture_output=True)
    if done.returncode:
        assert not Path(f"/proc/{boot}/ns/net").exists(), done.stderr
        raise NotApplicable("the node has lost power")
