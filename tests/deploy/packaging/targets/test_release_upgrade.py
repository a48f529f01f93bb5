"""A real upgrade of a node from Debian 12 to 13, as in docs/servers/upgrade.md."""

import subprocess

import pytest

from manor.cli.demo.base_image import RELEASE
from tests.cli.demo.machines import machines
from tests.deploy.packaging import rust_tools
from tests.system.test_upgrade_compose import Wiki
from tests.waiting import NODE_ERRORS, wait_until

NODE = "node1"
REMINDER = "run `manor setup`"


def shell(cluster, script):
    return cluster.run(NODE, "sh", "-ec", script, timeout_s=1800)


def apt_from_outside(cluster, *words):
    """The node has no network, so this machine's apt fills its lists and its cache."""
    disk = cluster.spec(NODE).disk
    paths = {
        "Etc::sourcelist": "etc/apt/sources.list", "Etc::sourceparts": "etc/apt/sources.list.d",
        "State": "var/lib/apt", "State::status": "var/lib/dpkg/status", "Cache": "var/cache/apt",
    }  # fmt: skip
    options = [f"-oDir::{name}={disk / path}" for name, path in paths.items()]
    subprocess.run(["apt-get", "-qq", *options, *words], check=True)


def apt(cluster, command):
    command = f"--yes --no-install-recommends {command}"
    apt_from_outside(cluster, "--download-only", *command.split())
    return shell(cluster, f"DEBIAN_FRONTEND=noninteractive apt-get -oDpkg::Options::=--force-confold {command}")


def upgrade_debian(cluster, wiki):
    containers = wiki.containers()
    shell(cluster, "sed -i s/bookworm/trixie/ /etc/apt/sources.list")
    apt_from_outside(cluster, "update")
    apt(cluster, "upgrade")
    assert REMINDER in apt(cluster, "full-upgrade")
    apt(cluster, "autoremove")
    assert shell(cluster, "cat /etc/debian_version").startswith("13.")
    assert REMINDER in shell(cluster, "cat /etc/motd.d/manor")
    wiki.wait_for_words("one\n")
    assert wiki.containers() == containers


def reboot_too_early(cluster, wiki):
    cluster.kill_node(NODE)
    cluster.start_node(NODE)
    wiki.wait_for_words("one\n" * 2)


def replace_package(cluster, wiki):
    assert "Python 3.11" in wiki.manor("doctor", "--cluster", "default", status=None)
    containers = wiki.containers()
    wiki.manor("setup")
    apt(cluster, "autoremove")
    assert "3.13" in shell(cluster, "/usr/lib/manor/bin/python3 --version")
    shell(cluster, "test ! -e /etc/motd.d/manor; test ! -e /usr/bin/python3.11")
    programs = "readlink /proc/[0-9]*/exe || true"
    wait_until(
        lambda: "python3.11" not in shell(cluster, programs), "all daemons use the new Python", tolerate=NODE_ERRORS
    )
    assert "Purg manor " not in shell(cluster, "apt-get --simulate purge '?obsolete !?exact-name(manor)'")
    assert wiki.containers() == containers
    assert wiki.fetch_everywhere("http://db/words") == {"one\n" * 2}
    assert "nothing had to be changed" in wiki.manor("setup")


def install_again_with_rust_tools(cluster, wiki):
    """apt removes the package of an earlier manor. The machine tests skip this step of setup, which is slow there."""
    shell(cluster, "rm /etc/sudoers.d/hardened; dpkg --remove manor")
    apt(cluster, f"install {' '.join(rust_tools.PACKAGES)}")
    shell(cluster, rust_tools.MAKE_DEFAULT)
    wiki.manor("setup")
    wiki.wait_for_words("one\n" * 3)
    assert shell(cluster, "sudo true 2>&1") == ""


@pytest.mark.system
@pytest.mark.timeout(3600)
@pytest.mark.skipif(RELEASE != "bookworm", reason="nodes have this machine's release")
def test_services_and_data_survive_the_upgrade_to_debian_13(tmp_path):
    with machines(1) as cluster:
        wiki = Wiki(cluster, tmp_path, tmp_path)
        shell(cluster, "echo 'Defaults requiretty' > /etc/sudoers.d/hardened")  # verwalter must be exempt
        wiki.manor("setup", NODE)
        wiki.manor("deploy")
        upgrade_debian(cluster, wiki)
        reboot_too_early(cluster, wiki)
        replace_package(cluster, wiki)
        install_again_with_rust_tools(cluster, wiki)
