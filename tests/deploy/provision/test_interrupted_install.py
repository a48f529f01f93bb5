"""A setup that follows a killed one, whose script still runs on the node."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

from manor.deploy.provision.packages import Package, install
from tests.waiting import NODE_ERRORS, wait_until

# Only the first installation waits for the gate. Each logs the package that it finds at its end.
APT_GET = """#!/bin/sh
[ "$2" = -y ] || exit 0
if mkdir "$ROOT/started"; then until [ -e "$ROOT/gate" ]; do sleep 0.05; done; fi
cat "$ROOT/var/cache/manor-setup/manor.deb" >> "$ROOT/installed"
"""


class NodeInDirectory:
    def __init__(self, root):
        self.root = root
        for directory in ("bin", "run", "var/lib/dpkg/updates"):
            (root / directory).mkdir(parents=True)
        for name, script in (("apt-get", APT_GET), ("dpkg-query", "#!/bin/sh\n")):
            (root / "bin" / name).write_text(script)
            (root / "bin" / name).chmod(0o755)

    def run(self, script, *arguments, data=b"", timeout_s=None):
        for directory in ("/var/", "/run/"):
            script = script.replace(directory, f"{self.root}{directory}")
        environment = {"PATH": f"{self.root}/bin:{os.defpath}", "ROOT": str(self.root)}
        command = ["sh", "-euc", script, "sh", *arguments]
        return subprocess.check_output(command, input=data, env=environment).decode()

    def has_waiting_script(self):
        inode = (self.root / "run/manor-install.lock").stat().st_ino
        return any("->" in line and f":{inode} " in line for line in Path("/proc/locks").read_text().splitlines())


def test_an_installation_waits_for_the_one_that_a_killed_setup_left_running(tmp_path):
    node = NodeInDirectory(tmp_path)

    def install_version(version):
        (tmp_path / version).write_text(f"{version}\n")
        install(node, "node1", Package(tmp_path / version, version, "amd64", "3.11"), Mock())

    with ThreadPoolExecutor() as pool:
        try:
            first = pool.submit(install_version, "first")
            wait_until((tmp_path / "started").exists, "apt-get starts", within_s=60, tolerate=NODE_ERRORS)
            second = pool.submit(install_version, "second")
            wait_until(
                lambda: second.done() or node.has_waiting_script(),
                "the second waits",
                within_s=60,
                tolerate=NODE_ERRORS,
            )
        finally:
            (tmp_path / "gate").touch()
        first.result()
        second.result()
    assert (tmp_path / "installed").read_text() == "first\nsecond\n"
