"""The refusals of `manor deploy` that need a build or a node end once their remedy is followed as printed.

The cluster is not the default one, so a suggested command works only if it repeats `--cluster`.
"""

import re
import shlex
import subprocess

import pytest

from tests.cli.demo.machines import machines
from tests.cli.demo.snapshot import installed_tree
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, write_layout

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

IDLE = "stop_grace_period: 0s, command: busybox sleep 9999"
BUSYBOX = f"image: 'oci:busybox', {IDLE}"
VOLUMES = "volumes: {old: , new: }"


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    with machines(1, base=installed_tree()) as cluster:
        deployer = Deployer(cluster, tmp_path_factory.mktemp("home"), trust=None)
        deployer.manor(deployer.directory, "setup", "--cluster", "prod", *cluster.names)
        yield deployer


class Project:
    def __init__(self, user, directory):
        self.user, self.directory = user, directory
        directory.mkdir()
        write_layout(directory / "busybox", [busybox_layer()], Cmd=["sh"])

    def write(self, keys, top="", service="web"):
        (self.directory / "compose.yaml").write_text(f"services:\n  {service}: {{{keys}}}\n{top}\n")

    def put(self, name, text):
        (self.directory / name).parent.mkdir(exist_ok=True)
        (self.directory / name).write_text(text)

    def paste(self, words, status=0):
        done = self.user.complete(self.directory, *shlex.split(words), status=status)
        return done.stdout + done.stderr

    def manor(self, words, status=0):
        return self.paste(re.sub(r"^\w+", r"\g<0> --cluster prod", words), status)

    def refused(self, words, remedy):
        """Return the part of the refusal that the group of `remedy` matches."""
        output = self.manor(words, status=1)
        match = re.search(remedy, output)
        assert match, output
        return match[1]

    def read(self, path, service="web"):
        return self.manor(f"exec {service} busybox cat {path}")


def make_executable(project):
    project.put("app/Dockerfile", 'FROM oci:busybox\nCOPY start /start\nCMD ["/start"]\n')
    project.put("app/start", "#!/bin/sh\necho started > /dev/shm/log; exec busybox sleep 9999\n")
    project.write("build: app, stop_grace_period: 0s")
    assert project.refused("deploy", "run `(.*?)` on it") == "chmod +x"
    (project.directory / "app/start").chmod(0o755)
    project.manor("deploy")
    assert project.read("/dev/shm/log") == "started\n"


def allow_a_path(project):
    project.user.cluster.run(project.user.cluster.names[0], "sh", "-c", "mkdir /srv/own; echo node > /srv/own/file")
    project.write(f"{BUSYBOX}, volumes: ['/srv/own:/own:ro']")
    project.paste(project.refused("deploy", "`manor (sandbox allow .*?)`"))
    project.manor("deploy")
    assert project.read("/own/file") == "node\n"


def remove_a_renamed_service(project):
    project.write(f"{BUSYBOX}, volumes: ['old:/data']", VOLUMES)
    project.manor("deploy")
    project.manor("exec web sh -c 'echo kept > /data/file'")
    project.write(f"{BUSYBOX}, volumes: ['old:/data']", VOLUMES, service="app")
    project.manor(f"deploy {project.refused('deploy', 'deploy with (--[a-z-]+)')}")
    assert project.read("/data/file", "app") == "kept\n"


def deploy_what_no_node_can_run(project):
    project.write(f"{BUSYBOX}, deploy: {{placement: {{constraints: [node.labels.disk == ssd]}}}}")
    project.manor(f"deploy {project.refused('deploy', '(--[a-z-]+) deploys it anyway')}")
    assert "web" in project.manor("ps")


def build_after_all(project):
    project.write(BUSYBOX)
    refused = "deploy --no-build"
    assert "1 of 1 ready" in project.manor(refused.replace(project.refused(refused, "leave out (--[a-z-]+)"), ""))


def name_the_port(project):
    project.write(f"{BUSYBOX}, x-manor: {{domains: [a.test]}}")
    domain = project.refused("deploy", "write `(.*)PORT`")
    project.write(f"image: 'oci:busybox', command: busybox httpd -f, x-manor: {{domains: ['{domain}80']}}")
    assert "1 of 1 ready" in project.manor("deploy")


def keep_the_stored_variables(project):
    keys = f"{BUSYBOX}, environment: {{WORD: $WORD}}"
    project.put(".env", "WORD=stored\n")
    project.write(keys, "x-manor: {env: cluster}")
    project.paste(f"{project.refused('deploy', 'with `manor (env push.*?)`')} --yes")
    project.manor("deploy")
    project.put(".env", "WORD=local\n")
    project.write(keys)
    project.write(keys, project.refused("deploy --strict", "to keep them, add `(.*?)`"))
    project.manor("deploy --strict")
    assert project.manor("exec web sh -c 'echo $WORD'") == "stored\n"


def mount_the_old_volume(project):
    project.write(f"{BUSYBOX}, volumes: ['old:/data']", VOLUMES)
    project.manor("deploy")
    project.manor("exec web sh -c 'echo kept > /data/file'")
    project.write(f"{BUSYBOX}, volumes: ['new:/data']", VOLUMES)
    mount = project.refused("deploy --strict", "to keep the data, mount `(.*?)`")
    project.write(f"{BUSYBOX}, volumes: ['{mount}']", VOLUMES)
    project.manor("deploy --strict")
    assert project.read("/data/file") == "kept\n"


def start_a_database_empty(project):
    project.put("app/Dockerfile", "FROM oci:busybox\nCOPY --chmod=755 server /bin/redis-server\n")
    project.put("app/server", "#!/bin/sh\nexec busybox sleep 9999\n")
    keys = "build: app, stop_grace_period: 0s, volumes: ['old:/data'], command: redis-server --dir /data"
    project.write(keys, VOLUMES)
    project.manor("deploy")
    project.write(f"{keys} --appendonly yes", VOLUMES)
    option = project.refused("deploy --strict", "add `(--allow-empty .*?)`")
    assert "1 of 1 ready" in project.manor(f"deploy --strict {option}")


def accept_a_hazard(project):
    project.write(f"{BUSYBOX}, volumes: ['old:/data']", VOLUMES)
    project.manor("deploy")
    project.write(f"{BUSYBOX}, volumes: ['new:/data']", VOLUMES)
    project.manor(project.refused("deploy", "this once with `manor (.*?)`"))
    assert "/new" in project.manor("volumes --json")


def ship_fewer_files(project):
    keys = f"{BUSYBOX}, volumes: ['./site:/site']"
    for name in "abc":
        project.put(f"site/{name}", name)
    project.write(keys)
    project.manor("deploy")
    for name in "bc":
        (project.directory / "site" / name).unlink()
    section, key = project.refused("deploy --strict", "list that path in `(.*?)`").split(".")
    project.write(keys, f"{section}: {{{key}: [./site]}}")
    project.manor("deploy --strict")
    assert project.manor("exec web busybox ls /site") == "a\n"


def scale_in_the_file(project):
    project.put("app/Dockerfile", "FROM oci:busybox\nVOLUME /data\n")
    project.write(f"build: app, {IDLE}")
    project.manor("deploy")
    project.write(f"build: app, {IDLE}, {project.refused('scale web=2 --strict', 'deploy with `(.*?)` in the file')}")
    assert "2 of 2 ready" in project.manor("deploy")
    project.manor("exec --index 0 web busybox touch /data/own")
    assert project.manor("exec --index 1 web busybox ls /data") == ""


def pull_the_newer_commit(project):
    def git(words):
        command = ["git", "-c", "user.name=ann", "-c", "user.email=ann@a.test", *words.split()]
        subprocess.run(command, cwd=project.directory, check=True, capture_output=True)

    project.write(BUSYBOX)
    for words in ("init -b main", "add compose.yaml", "commit -m old", "commit --allow-empty -m new", "branch hub"):
        git(words)
    project.manor("deploy")
    git("reset --hard HEAD~")
    git("branch --set-upstream-to hub")
    git(project.refused("deploy --strict", "Run `git (.*?)` first"))
    assert "hazard" not in project.manor("deploy")


@pytest.mark.parametrize(
    "story",
    [
        make_executable,
        allow_a_path,
        remove_a_renamed_service,
        deploy_what_no_node_can_run,
        build_after_all,
        name_the_port,
        keep_the_stored_variables,
        mount_the_old_volume,
        start_a_database_empty,
        accept_a_hazard,
        ship_fewer_files,
        scale_in_the_file,
        pull_the_newer_commit,
    ],
)
def test_a_deployment_goes_on_after_its_remedy(user, tmp_path, story):
    story(Project(user, tmp_path / story.__name__.replace("_", "-")[:20].strip("-")))
