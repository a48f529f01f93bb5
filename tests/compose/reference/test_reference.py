"""manor runs the reference project as Docker does, except for the differences that the documentation lists."""

import contextlib
import fnmatch
import json
import re
import signal
import subprocess

import pytest

from manor.compose import support
from manor.compose.parser.loader import Selection, load_project
from manor.compose.parser.model import Diagnostics
from manor.compose.parser.resolve import lookup
from tests.compose.deployment import Deployer
from tests.compose.reference.scenario import RECORDING, TIMEOUT_S, copy_project, observe
from tests.compose.test_local import command
from tests.demo.snapshot import installed_machines
from tests.docs.test_build import ROOT
from tests.vagga.conftest import own_network, users_project  # noqa: F401

# ruff: noqa: F811

DIFFERENCES = ROOT / "docs/reference/docker-differences.md"
NOT_OBSERVABLE = {
    "env_file",  # resolved by the parser
    *("deploy.placement", "deploy.update_config"),  # Swarm only
    *("build.additional_contexts", "build.secrets", "build.ssh"),  # see tests/vagga/dockerfiles
    *("pull_refresh_after", "build.pull", "build.no_cache"),  # see tests/compose/test_image_pins.py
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
    """The patterns in the last column of the table under a heading."""
    section = DIFFERENCES.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    cells = (row.rsplit("|", 2)[1] for row in section.splitlines() if row.startswith("|"))
    return [pattern for cell in cells for pattern in re.findall("`(.+?)`", cell)]


def compare(observed, *headings):
    recorded = json.loads(RECORDING.read_text())["observations"]
    differing = {name for name in observed if observed[name] != recorded.get(name)}
    patterns = [pattern for heading in headings for pattern in intended_differences(heading)]
    intended = {name for pattern in patterns for name in fnmatch.filter(differing, pattern)}
    defects = [f"{name}: {observed[name]!r}, not {recorded.get(name)!r}" for name in sorted(differing - intended)]
    defects += [f"{pattern}: does not differ" for pattern in patterns if not fnmatch.filter(differing, pattern)]
    if defects:
        pytest.fail("differences from Docker:\n" + "\n".join(defects))
    return recorded.keys() - observed.keys()


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_two_nodes_behave_like_docker(tmp_path):
    project = copy_project(tmp_path / "project")
    with installed_machines(2) as cluster:
        deployer = Deployer(cluster, tmp_path, None)
        deployer.manor(tmp_path, "setup", *cluster.names)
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
