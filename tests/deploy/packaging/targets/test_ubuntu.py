"""The Django site on a mixed cluster: two of its Debian nodes have Ubuntu's os-release and Python version."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from manor.cli.demo import main
from manor.cli.demo.check import Check
from manor.cli.demo.example_site import GuestBook
from manor.cli.demo.playground import Playground
from manor.deploy.packaging.targets import SYSTEMS
from tests.cli.demo.machines import machines

RELEASES = {"node1": "24.04", "node2": "26.04"}
INSTALLER = Path(__file__).parents[4] / "scripts/install-from-conda"


def python_prefix(version):
    prefix = f"/var/cache/manor-tests/python{version}"
    subprocess.run([INSTALLER, prefix, f"python={version}"], check=True)
    return prefix


def imitate_ubuntu(root, release):
    version = SYSTEMS[f"ubuntu {release}"]
    shutil.copytree(python_prefix(version), root / "opt/python", symlinks=True)
    for directory in ("bin", "lib"):
        (root / f"usr/{directory}/python{version}").symlink_to(f"/opt/python/{directory}/python{version}")
    (root / "usr/lib/os-release").write_text(f'ID=ubuntu\nID_LIKE=debian\nVERSION_ID="{release}"\n')
    status = root / "var/lib/dpkg/status"
    status.write_text(
        re.sub(r"(?ms)(^Package: python3\n.*?^Version: )\S+", rf"\g<1>{version}.0-0ubuntu1", status.read_text())
    )


@pytest.mark.system
@pytest.mark.timeout(3600)
@pytest.mark.alone("demo")  # it uses the demo's caches
def test_the_site_runs_with_ubuntus_python_versions(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with machines(3, kept=main.KEPT) as cluster:
        for name, release in RELEASES.items():
            imitate_ubuntu(cluster.spec(name).disk, release)
        site, figures = GuestBook(cluster, main.PROJECT, print), main.Figures(print)
        main.deploy_site(site, main.Phases(figures, print))
        check = Check(site, Playground(site, ""), figures, print)
        check.sign_on_one_node_and_read_on_another()
        check.elect_a_first_leader()
        check.scale_up()
        for name, release in RELEASES.items():
            assert SYSTEMS[f"ubuntu {release}"] in cluster.run(name, "/usr/lib/manor/bin/python3", "--version")
        cluster.run("node2", "dpkg", "--purge", "manor")
        assert not cluster.file("node2", "/usr/lib/manor").exists(), "bytecode compiled on the node is removed too"
