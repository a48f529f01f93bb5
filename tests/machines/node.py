"""manor on a virtual machine. State is read from cgroups and files, because starting Python there takes seconds."""

import json
from urllib.parse import quote

from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from tests.machines.qemu import Machine

DAEMONS = "lithos cantal verwalter"
MODULES = "overlay veth nft_ct nft_nat nft_chain_nat nft_masq nft_numgen nft_fib_ipv4 nft_reject_ipv4"
IMAGE = "/var/lib/lithos/containers/app.1"


def cgroup(name, sandbox="app"):
    return f"/sys/fs/cgroup/lithos.slice/{sandbox}:{name}.0.scope"


class Node(Machine):
    """Boots with one container, `app/idle`."""

    def add_container(self, name, script, settings=""):
        config = f"kind: Daemon\nuser-id: 1000\nexecutable: /bin/sh\narguments: {json.dumps(['-c', script])}\n"
        self.write(f"{IMAGE}/config/{name}.yaml", config + settings)
        self.run(f"echo '{name}: {{image: app.1, config: /config/{name}.yaml}}' >> /etc/lithos/processes/app.yaml")
        self.reload_lithos()

    def reload_lithos(self):
        """`systemctl reload` only sends the signal; the new master is ready when it has written its status."""
        self.run("rm -f /run/lithos/status.json; systemctl reload lithos")
        self.wait_for("test -e /run/lithos/status.json; test $(systemctl is-active lithos) = active")

    def load_modules(self):
        """Under emulation, loading them on demand can outlast lithos' timeouts."""
        self.run(f"modprobe -a {MODULES}")

    def idle_pid(self):
        """Wait until `app/idle` runs."""
        return self.wait_for("pgrep -xf '/bin/sleep 1000000'")

    def unit(self, name, field):
        return self.run(f"systemctl show --value -p {field} {name}")

    def configure_unit(self, name, settings):
        self.write(f"/run/systemd/system/{name}.service.d/test.conf", f"[Service]\n{settings}\n")
        self.run("systemctl daemon-reload")

    def crash(self, name):
        """Kill a daemon, and wait until systemd has restarted it."""
        pid = self.unit(name, "MainPID")
        self.run(f"kill -KILL {pid}")
        self.wait_for(f"test $(systemctl show --value -p MainPID {name}) != {pid}; systemctl is-active {name}")

    def wait_healthy(self):
        self.run("systemctl is-system-running --wait || true")
        self.wait_for(f"for unit in {DAEMONS}; do systemctl is-active $unit; done")
        for port in (CANTAL_PORT, VERWALTER_PORT):
            self.wait_for(f"busybox wget -qO- http://127.0.0.1:{port}/v1/health")

    def query(self, promql):
        """Wait until cantal has series for a query, and return them."""
        url = f"http://127.0.0.1:{CANTAL_PORT}/api/v1/query?query={quote(promql)}"
        return json.loads(self.wait_for(f"busybox wget -qO- '{url}' | grep '\"metric\"'"))["data"]["result"]
