"""A project that declares its own role, deployed to real nodes by an unprivileged login with a `deployer` token."""

import contextlib
import hashlib
import http.client
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from ipaddress import IPv4Address
from pathlib import Path

import pytest
import yaml

from manor.config.ports import VERWALTER_PORT
from manor.host.kernel.files import write_whole
from manor.host.kernel.namespaces import in_network_namespace
from manor.http.trust.tokens import make_token
from tests.cli.demo.snapshot import installed_machines
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

MANOR = Path(sys.executable).with_name("manor")
ACCOUNT = """
useradd --create-home --password '*' deploy
cp -r /root/.ssh /home/deploy/ && chown -R deploy: /home/deploy
"""
DATABASE = r"""cd /data; echo $PASSWORD >> starts; /bin/busybox mkdir -p cgi-bin
printf '#!/bin/sh\necho $QUERY_STRING >> ../rows; echo; echo committed\n' > cgi-bin/add
/bin/busybox chmod +x cgi-bin/add"""
RELEASE = """
role:
  update: {batch: 2}
  daemons:
    web: {instances: 2}
    db: {}
  commands:
    migrate: {before-deploy: true, after: [db]}
"""


def config(script, **options):
    return yaml.safe_dump({"executable": "/bin/sh", "arguments": ["-ec", script], "writable-root": True, **options})


def server(script, port, **options):
    return config(f"{script}; exec /bin/busybox httpd -f -p {port}", expose=[port], readiness={"tcp": port}, **options)


class Project:
    def __init__(self, cluster, directory, token, admin):
        self._admin = admin
        self.cluster, self.directory = cluster, directory
        self.agent = cluster.agent("node1", VERWALTER_PORT, token, answer_within_s=60)
        ssh = [*cluster.ssh, "-o", f"ControlPath={cluster.directory}/deploy-%h"]  # not root's shared connection
        self.environment = os.environ | {
            "XDG_CONFIG_HOME": str(directory / "config"), "MANOR_SSH_COMMAND": " ".join(ssh), "VERWALTER_TOKEN": token,
        }  # fmt: skip
        (directory / "release.yaml").write_text(RELEASE)
        secret = self.manor("encrypt", "shop", "--cluster", "deploy@node1", input="hunter2")
        assert secret.returncode == 0, secret.stderr
        db = server(DATABASE, 5432, **{"secret-environ": {"PASSWORD": secret.stdout}})
        self.db = self.image(db=db + "volumes: {/data: !Volume {name: data}}\n")

    def manor(self, *words, input=""):
        return subprocess.run(
            [MANOR, *words], cwd=self.directory, env=self.environment, input=input, capture_output=True, text=True
        )

    def volumes(self, *words):
        """`manor volumes`, as the administrator."""
        done = subprocess.run([MANOR, "volumes", *words], cwd="/", env=self._admin, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def succeed(self, *words):
        done = self.manor(*words)
        assert done.returncode == 0, done.stdout + done.stderr

    def problems(self):
        return "\n".join(problem["message"] for problem in self.agent.get("/v1/problems")["problems"])

    def wait_for_problem(self, text):
        def is_reported():
            if text not in (problems := self.problems()):
                raise ValueError(f"the problems are: {problems}")
            return True

        wait_until(is_reported, f"a problem with `{text}`", within_s=180, tolerate=NODE_ERRORS)

    def read(self, path):
        """A file of the database, once that is up."""
        [content] = wait_until(
            lambda: [self.client("node1", "db", 5432)(path)],
            "the database responds",
            within_s=180,
            tolerate=NODE_ERRORS,
        )
        return content

    def holders(self):
        alive = filter(self.cluster.is_alive, self.cluster.names)
        return [name for name in alive if self.cluster.file(name, "/var/lib/manor/volumes/shop/data").exists()]

    def image(self, **configs):
        root = self.directory / f"image.{hashlib.sha256(repr(configs).encode()).hexdigest()[:8]}"
        for name in ("bin", "config"):
            (root / name).mkdir(parents=True)
        shutil.copy(shutil.which("busybox"), root / "bin/busybox")
        (root / "bin/sh").symlink_to("busybox")
        for name, text in configs.items():
            (root / f"config/{name}.yaml").write_text(text)
        return f"./{root.name}"

    def deploy(self, page, worker="exec /bin/busybox sleep 9999", more=""):
        image = self.image(
            web=server(f"echo -n {page} > index.html", 80) + more,
            worker=config(worker, **{"restart-timeout": 0.2}),
            migrate=config("/bin/busybox wget -q -O /dev/null http://db:5432/starts", kind="Command"),
        )
        shop = {"image": image, "images": {"db": self.db}, "release": "release.yaml"}
        (self.directory / "manor.yaml").write_text(yaml.safe_dump({"cluster": "deploy@node1", "roles": {"shop": shop}}))
        return self.manor("deploy")

    def client(self, node, daemon, port):
        """A function that fetches a path from a service's virtual IP, as a program on that node would."""
        number = self.agent.get("/v1/schedule")["data"]["network"]["services"][f"shop/{daemon}"]["number"]

        def fetch(path="/"):
            connection = http.client.HTTPConnection(str(IPv4Address("10.213.0.0") + number), port, timeout=30)
            in_network_namespace(f"/proc/{self.cluster.record.running[node].pid}/ns/net", connection.connect)
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.read().decode()

        return fetch

    def role(self):
        return self.agent.get("/v1/roles")["shop"]

    def migrations(self):
        return [
            job["status"] for node in self.agent.get("/v1/nodes").values() for job in node["report"]["jobs"].values()
        ]


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with installed_machines(3) as cluster:
        config_home = tmp_path_factory.mktemp("admin")
        (admin_token, admin_entry), (token, entry) = make_token("admin", "admin"), make_token("ci", "deployer")
        stored = config_home / "manor/clusters/default"
        stored.mkdir(mode=0o700, parents=True)
        write_whole(stored / "token", admin_token.encode(), mode=0o600)
        write_whole(stored / "tokens.yaml", (admin_entry + entry).encode(), mode=0o600)
        admin = {"XDG_CONFIG_HOME": str(config_home), "MANOR_SSH_COMMAND": " ".join(cluster.ssh)}
        subprocess.run([MANOR, "setup", *cluster.names], env=os.environ | admin, check=True)
        cluster.run("node1", "sh", "-ec", ACCOUNT)
        project = Project(cluster, tmp_path_factory.mktemp("shop"), token, os.environ | admin)
        first = project.deploy("first")
        assert first.returncode == 0, first.stdout + first.stderr
        yield project


def test_a_new_project_runs_in_the_default_sandbox_which_refuses_host_paths(project):
    role = project.role()
    assert (role["declared_by"], role["ready"]) == ("release", 4)
    assert project.client("node2", "db", 5432)("/starts") == "hunter2\n"
    assert project.holders() == [role["volumes"]["data"]]
    refused = project.deploy("host path", more="volumes: {/srv: !Persistent {path: /uploads}}\n")
    assert refused.returncode == 1
    assert "writable-paths: { /uploads: " in refused.stderr and "/etc/lithos/sandboxes/shop.yaml" in refused.stderr
    assert project.role()["versions"] == role["versions"]


def test_a_deploy_under_load_fails_no_request_and_leaves_the_database_running(project):
    migrations, stop = project.migrations().count("done"), threading.Event()

    def load(fetch):
        pages = set()
        while not stop.wait(0.02):
            pages.add(fetch())
        return pages

    def old_instances_are_gone():
        return sum(node["instances"] for node in project.agent.get("/v1/nodes").values()) == 4

    clients = [project.client(name, "web", 80) for name in project.cluster.names]
    before = clients[0]()
    with ThreadPoolExecutor() as pool:
        loads = [pool.submit(load, client) for client in clients]
        try:
            done = project.deploy("second")
            assert done.returncode == 0, done.stdout + done.stderr
            wait_until(old_instances_are_gone, "the old instances have exited", tolerate=NODE_ERRORS)
        finally:
            stop.set()
    assert [one.result() for one in loads] == [{before, "second"}] * 3
    assert project.client("node1", "db", 5432)("/starts") == "hunter2\n"
    assert project.migrations().count("done") == migrations + 1
    assert "nothing has changed" in project.manor("deploy").stdout


def test_a_crashing_worker_rolls_everything_back_and_a_fix_succeeds_at_once(project):
    good, fetch = project.role()["version"], project.client("node2", "web", 80)
    failed = project.deploy("broken", worker="echo ImportError: celery; exit 1")
    assert failed.returncode == 1
    assert "was rolled back" in failed.stderr and "ImportError: celery" in failed.stderr
    fixed = project.deploy("fixed")
    assert fixed.returncode == 0, fixed.stdout + fixed.stderr
    assert f"shop: back on {good}" in str(project.agent.get("/v1/logs/changes"))
    wait_until(lambda: {fetch() for _ in range(20)} == {"fixed"}, "only the fix serves", tolerate=NODE_ERRORS)
    assert project.role()["rollback_to"] == good


def test_a_volume_moves_with_every_row_and_survives_the_death_of_its_node(project):
    target = "node2" if project.holders() == ["node3"] else "node3"
    fetch, committed = project.client("node1", "db", 5432), set()
    with ThreadPoolExecutor() as pool:
        move = pool.submit(project.volumes, "move", "data", target)
        for row in itertools.takewhile(lambda _: not wait([move], 0.1).done, itertools.count()):
            with contextlib.suppress(OSError, http.client.HTTPException):
                if "committed" in fetch(f"/cgi-bin/add?{row}"):
                    committed.add(str(row))
    move.result()
    rows = project.read("/rows")
    assert committed and committed <= set(rows.split()) and project.holders() == [target]

    project.cluster.kill_node(target)
    project.wait_for_problem(f"`data` is on {target}, which is dead")
    assert project.holders() == []
    project.cluster.start_node(target)
    assert project.read("/rows") == rows and project.holders() == [target]


def test_volume_backups_reach_a_second_node_and_restore_after_the_project_was_removed(project, tmp_path):
    def declare(command):
        backups = f"  backups: {{data: {{schedule: every 10s, command: {command}}}}}"
        (project.directory / "release.yaml").write_text(RELEASE.replace("before-deploy: true, ", "") + backups)
        project.succeed("deploy", "--no-follow")

    def copied(suffix):
        pin = project.agent.get("/v1/schedule")["data"]["state"]["_cluster"]["volumes"]["shop/data"]
        return next((one for one in pin.get("backups", ()) if one["file"].endswith(suffix) and one["hosts"][1:]), None)

    declare("[/bin/sh, -c, 'echo disk full >&2 | /bin/busybox gzip']")
    project.wait_for_problem("disk full")
    assert not any(project.cluster.file(project.holders()[0], "/var/lib/verwalter/backups").glob("*/*/[0-9]*.dump"))
    declare("[/bin/busybox, seq, 500000]")
    backup = wait_until(lambda: copied(".dump"), "a dump is copied", within_s=180, tolerate=NODE_ERRORS)
    project.volumes("save", "data", tmp_path / "dump")
    copy = project.cluster.file(backup["hosts"][1], f"/var/lib/verwalter/backups/shop/data/{backup['file']}")
    assert copy.read_text() == (tmp_path / "dump").read_text() == "".join(f"{n}\n" for n in range(1, 500_001))
    project.succeed("restart", "shop/worker")
    declare("[]")
    wait_until(lambda: copied(".tar.gz"), "an archive is copied", within_s=180, tolerate=NODE_ERRORS)

    project.succeed("down", "-p", "shop", "--yes")
    project.volumes("save", "data", tmp_path / "data.tar.gz", "--last-backup")
    starts = project.cluster.file(project.holders()[0], "/var/lib/manor/volumes/shop/data/starts")
    starts.unlink()
    project.volumes("load", "data", tmp_path / "data.tar.gz")
    assert starts.read_text().startswith("hunter2")
    (listed,) = json.loads(project.volumes("--json"))
    assert listed["size"] > 0 and listed["users"] == [] and "shop/data" in project.volumes()
    project.volumes("remove", "data", "--yes")
    assert project.holders() == []
