"""A cluster that the first release set up is upgraded node by node under load, without a failed request."""

import subprocess
import sys
from pathlib import Path

import pytest

from manor.demo import main
from manor.demo.example_site import NAME, GuestBook, build_package
from manor.demo.load_generator import SteadyLoad, read_book, sign_book
from manor.demo.wait import wait_until
from manor.packaging.sources import SHARE, package_version
from tests.demo.machines import machines

FIRST_RELEASE = "28d913c"
# Without man pages, which took most of its build time.
BUILD = """
git -C "$CHECKOUT" archive $COMMIT | tar -x
"$UV" venv -q --python "$PYTHON"
"$UV" pip install -q --python .venv --constraint requirements.lock --editable . packaging
echo 'def write(*_): pass' > packaging/manuals.py
.venv/bin/python packaging/build_deb.py
"""


@pytest.fixture
def first_release(tmp_path):
    """A checkout of the first release, with its commands and its package."""
    if subprocess.run(["git", "-C", SHARE, "cat-file", "-e", FIRST_RELEASE]).returncode != 0:
        pytest.skip(f"this clone lacks commit {FIRST_RELEASE}")
    (tmp_path / "old").mkdir()
    uv = Path(sys.executable).with_name("uv")
    variables = [f"CHECKOUT={SHARE}", f"COMMIT={FIRST_RELEASE}", f"UV={uv}", f"PYTHON={sys.executable}"]
    subprocess.run(["env", *variables, "sh", "-ec", BUILD], cwd=tmp_path / "old", check=True)
    return tmp_path / "old"


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.timeout(2400)
@pytest.mark.alone("demo")  # it uses the demo's caches
def test_rolling_upgrade_from_the_first_release(first_release, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    build_package()
    with machines(3, kept=main.KEPT) as cluster:
        site, hosts = GuestBook(cluster, main.PROJECT, print), [cluster.address(name) for name in cluster.names]

        def old_setup(*names):
            site.restore_keys()
            etc = f"--etc={first_release}/examples/django/nodes"
            site.run([f"{first_release}/.venv/bin/manor", "setup", *names, f"--cluster={NAME}", etc])

        def containers():
            return {(node, one["name"], one["pid"]) for node, one in site.instances() if one["state"] == "ready"}

        def versions():
            return {cluster.run(name, "dpkg-query", "-Wf${Version}", "manor") for name in cluster.names}

        monkeypatch.setattr(site, "setup", old_setup)
        main.deploy_site(site, main.Phases(main.Figures(print), print))
        assert package_version() not in versions()
        sign_book(hosts[0], "Ann", "written before the upgrade")
        before = containers()

        with SteadyLoad(hosts, rate=20, seconds_max=1800) as load:
            site.manor("setup", f"--cluster={NAME}")
            assert versions() == {package_version()}
            wait_until("the same containers are ready", lambda: containers() >= before, within_s=120)
            site.change("2")
            site.deploy("site")  # the new lithos replaces containers that the old one started
            wait_until("the new release serves", lambda: "2" in load.tally.versions, within_s=120)
        print(f"{load.tally.requests} requests, the slowest in {load.tally.slowest_s:.1f} s")
        assert load.tally.failures == []
        assert "written before the upgrade" in read_book(hosts[2])
        assert not cluster.file("node1", "/etc/lithos/default-sandbox.yaml").exists()
        assert not cluster.file("node1", "/etc/verwalter/verwalter.yaml").exists()
