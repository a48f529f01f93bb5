"""manor runs the reference project as Docker does, except for the differences that the documentation lists."""

import contextlib
import fnmatch
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from manor.deploy.compose import support
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.parser.resolve import lookup
from tests.cli.demo.snapshot import installed_machines
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.reference.debian_image import debian_archive
from tests.deploy.compose.reference.listings import (
    LISTINGS,
    collect_listings,
    copy_debian_project,
    flatten,
    output_on_terminal,
)
from tests.deploy.compose.reference.scenario import RECORDING, TIMEOUT_S, copy_project, observe
from tests.deploy.compose.test_local import command
from tests.docs.pages import DOCS
from tests.vagga.conftest import own_network, users_project  # noqa: F401
from tests.vagga.oci_images import write_layout
from tests.waiting import NODE_ERRORS, wait_until

# ruff: noqa: F811

DIFFERENCES = yaml.safe_load(Path(__file__).with_name("differences.yaml").read_text())
CRON_JOB = "echo $(id -un) became $(sudo id -un)"
NOT_OBSERVABLE = {
    "env_file",  # resolved by the parser
    *("deploy.placement", "deploy.update_config"),  # Swarm only
    *("build.additional_contexts", "build.secrets", "build.ssh"),  # see tests/vagga/dockerfiles
    *("pull_refresh_after", "build.pull", "build.no_cache"),  # see tests/deploy/compose/test_image_pins.py
    *("post_start", "pre_stop"),  # see tests/deploy/compose/test_hooks.py
}


class Nodes:
    def __init__(self, deployer, project):
        self.cluster, self._deployer, self._project = deployer.cluster, deployer, project

    def deploy(self):
        self._deployer.manor(self._project, "deploy")

    def restart(self, *services):
        for service in services:
            self._deployer.manor(self._project, "restart", service)

    def logs(self, service):
        return self._deployer.manor(self._project, "logs", f"reference/{service}", "--since", "1h", status=None)

    def compose(self, *words, status=0):
        return self._deployer.manor(self._project, *words, status=status)

    def compose_on_terminal(self, *words):
        manor = Path(sys.executable).with_name("manor")
        return output_on_terminal([manor, *words], cwd=self._project, env=os.environ | self._deployer.environ)


class ManorUp:
    """`manor up` stays in the foreground, so it restarts and updates by running again."""

    cluster = None

    def __init__(self, project):
        self._project, self._log, self._process = project, project.home / "log", None

    def deploy(self):
        self.close()
        project = self._project
        with open(self._log, "a") as log:
            options = {"cwd": project.root, "env": project.environment(), "stdout": log, "stderr": log}
            self._process = project.in_network(lambda: subprocess.Popen(command(project, "up"), **options))

    def restart(self, *services):
        self.deploy()

    def logs(self, service):
        text = self._log.read_text()
        assert self._process.poll() is None, re.sub("(?m)^.* OBS .*\n", "", text)[-3000:]
        return "\n".join(re.findall(rf"(?m)^{service} +\| .*", text))

    def close(self):
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM)
            self._process.wait(TIMEOUT_S)


def intended_differences(heading):
    """Return the patterns of the observations that may differ under a heading of the manual."""
    return [pattern for patterns in DIFFERENCES[heading].values() for pattern in patterns]


def compare(observed, *headings, recorded=None):
    """Fail on a difference that is not listed under the headings. Returns the names that were not observed."""
    recorded = recorded or json.loads(RECORDING.read_text())["observations"]
    differing = {name for name in observed if observed[name] != recorded.get(name)}
    patterns = [pattern for heading in headings for pattern in intended_differences(heading)]
    intended = {name for pattern in patterns for name in fnmatch.filter(differing, pattern)}
    defects = [f"{name}: {observed[name]!r}, not {recorded.get(name)!r}" for name in sorted(differing - intended)]
    defects += [f"{pattern}: does not differ" for pattern in patterns if not fnmatch.filter(differing, pattern)]
    if defects:
        pytest.fail("differences from Docker:\n" + "\n".join(defects))
    return recorded.keys() - observed.keys()


@pytest.fixture(scope="module")
def deployer(tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    with installed_machines(2) as cluster:
        deployer = Deployer(cluster, home, None)
        deployer.manor(home, "setup", *cluster.names)
        yield deployer


@pytest.fixture(scope="class")
def debian(deployer):
    project = copy_debian_project(deployer.directory / "debian")
    write_layout(project / "image", [debian_archive().read_bytes()], Env=["PATH=/usr/sbin:/usr/bin:/sbin:/bin"])
    nodes = Nodes(deployer, project)
    nodes.deploy()
    nodes.compose("exec", "-u", "app", "mail", "sh", "-c", f"echo '* * * * * {CRON_JOB}' | crontab -")
    yield nodes
    nodes.compose("down", "--yes")


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1500)
class TestDebianImage:
    def test_whole_listings_match_dockers(self, debian):
        recorded = flatten(json.loads(LISTINGS.read_text())["listings"])
        observed = dict.fromkeys(recorded) | flatten(collect_listings(debian))
        compare(observed, "Files, mounts and limits on a cluster", recorded=recorded)

    def test_cron_rsyslog_postfix_and_sudo_work_under_supervisord(self, debian):
        def wait_for(file, *texts):
            def has_texts():
                content = debian.compose("exec", "mail", "cat", file, status=None)
                return all(text in content for text in texts)

            wait_until(has_texts, f"{texts} in {file}", within_s=TIMEOUT_S, tolerate=NODE_ERRORS)

        debian.compose("exec", "-u", "app", "mail", "sh", "-c", "echo sent by $(id -un) | sendmail app")
        wait_for("/var/mail/app", "\nsent by app\n", "\napp became root\n")  # cron mails a job's output
        wait_for("/var/log/syslog", f"(app) CMD ({CRON_JOB})", "(root) CMD (true from cron.d)", "status=sent")
        wait_for("/var/log/auth.log", "USER=root ; COMMAND=/usr/bin/id -un")

    def test_the_file_or_the_administrator_can_forbid_privileges(self, debian):
        def gains_group(command, service):
            return {"50": True, "1000": False}[debian.compose(command, service, "/built/setgid", "-g").strip()]

        assert not gains_group("exec", "locked")
        debian.compose("sandbox", "revoke", "debian", "--set-id")
        assert not gains_group("run", "user")
        assert "NET_ADMIN has no effect" in debian.compose("sandbox", "allow", "debian", "--capability=NET_ADMIN")
        row = debian.compose("sandbox", "list").splitlines()[-1]
        assert row.split() == ["debian", "--capability", "NET_ADMIN", "--set-id"]
        debian.compose("sandbox", "allow", "debian", "--set-id")
        assert gains_group("run", "user")
        debian.compose("sandbox", "revoke", "debian", "--all")
        assert json.loads(debian.compose("sandbox", "list", "--json"))["projects"] == {}


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_two_nodes_behave_like_docker(deployer, tmp_path):
    """It reboots the nodes, so it is their last test."""
    project = copy_project(tmp_path / "project")
    observed = observe(Nodes(deployer, project), project)
    assert compare(observed, "Everywhere", "On a cluster") == set()


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_manor_up_behaves_like_docker(users_project, own_network):
    users_project.network, users_project.settings = own_network, "{}"
    for path in copy_project(users_project.root).rglob("*"):
        users_project.give(path)
    with contextlib.closing(ManorUp(users_project)) as engine:
        observed = observe(engine, users_project.root)
    missing = compare(observed, "Everywhere", "Under `manor up`")
    assert {name.rpartition("/")[0] for name in missing} == {"start/named", "reboot/state"}


def test_the_project_uses_every_supported_key(tmp_path):
    project = load_project(copy_project(tmp_path), {}, Selection(profiles=["*"]), Diagnostics())
    services = project.data["services"].values()
    unused = {key for key in support.SUPPORTED if all(lookup(service, key) is None for service in services)}
    assert unused == NOT_OBSERVABLE


def test_the_manual_lists_exactly_the_accepted_differences():
    page = (DOCS / "compose/differences.md").read_text().partition("## Inside a container")[2]
    sections = dict(section.split("\n", 1) for section in page.split("\n### ")[1:])
    assert list(sections) == list(DIFFERENCES)
    for heading, accepted in DIFFERENCES.items():
        items = re.findall(r"(?m)^- (.*)", sections[heading])
        for item, (first_words, patterns) in zip(items, accepted.items(), strict=True):
            assert item.startswith(first_words)
            assert patterns, f"no observation shows this difference: {item}"
