"""`manor env` on real nodes: a fresh clone, concurrent writers, a node that was down, key rotation and the backup."""

import contextlib
import json
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from manor.config.ports import VERWALTER_PORT
from tests.cli.demo.snapshot import installed_machines
from tests.data.backup.test_cluster import sftp_repository
from tests.docs import ci_jobs
from tests.docs.procedures import Computer
from tests.vagga.oci_images import busybox_layer, layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

COMPOSE = """
name: shop
x-manor: { env: cluster }
services:
  web:
    build: { context: app, dockerfile_inline: "FROM oci:busybox\\nRUN busybox date +%s > /built" }
    command: httpd -f -p 8000
    init: true
    env_file: web.env
    environment: { PASSWORD: "${PASSWORD:?}" }
    secrets: [api_key]
secrets:
  api_key: { file: ./api.key }
"""
PASSWORD, API_KEY = "pw-5e1c07a9d2", "key-b83f61c4e0"
ENV_FILE = "/var/lib/verwalter/env.sealed"


@contextlib.contextmanager
def suspended_deployment(computer, login):
    """Hold a deployment once it has read the variables. It goes on after the block, and then has its `output`."""
    words = ["manor", "deploy", "--strict", *login.split()]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(words, cwd=computer.directory, env=computer.environment, text=True, **streams) as job:
        assert any("using the cluster's" in line for line in job.stdout)
        job.send_signal(signal.SIGSTOP)
        try:
            yield job
        finally:
            job.send_signal(signal.SIGCONT)
        job.output = job.stdout.read()
    assert job.returncode == 0, job.output


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.timeout(1200)
def test_the_cluster_keeps_a_projects_variables(tmp_path):
    with installed_machines(3) as cluster:
        ann = Computer(cluster, tmp_path / "ann", tmp_path / "ann/shop")
        clone = Computer(cluster, tmp_path / "clone", tmp_path / "clone/shop")

        def eventually(command, expected=""):
            def output():
                done = ann.run(command, status=None)
                return done.returncode == 0 and expected in done.stdout

            wait_until(output, command, within_s=180)

        ann.manor("setup", *cluster.names)
        (ann.directory / "compose.yaml").write_text(COMPOSE)
        write_layout(ann.directory / "busybox", [busybox_layer(), layer("bin/httpd -> busybox")], Cmd=["sh"])
        (ann.directory / "app").mkdir()
        (ann.directory / "app/.dockerignore").touch()
        (ann.directory / ".gitignore").write_text("*.env\napi.key\n")
        ann.run("git init -q && git add . && git -c user.name=Ann -c user.email=ann@example.com commit -qm Start")
        (ann.directory / ".env").write_text(f"# production\nPASSWORD={PASSWORD}\nOLD=1\n")
        (ann.directory / "web.env").write_text("URL=db://${PASSWORD}@db\n")
        (ann.directory / "api.key").write_text(API_KEY)
        assert "manor env push" in ann.manor("deploy", status=1).stderr
        assert "--yes" in ann.manor("env", "push", status=1).stderr
        ann.manor("env", "push", "--yes")
        ann.manor("deploy")

        # A clone has only its login and token. Its own .env does not reach the cluster.
        secrets = ci_jobs.printed_secrets(ann.manor("ci", "create", "ci").stdout)
        job, variables = ci_jobs.deploy_steps(secrets)[0]
        prelude, _, _ = job.rpartition("manor deploy")
        clone.environment |= variables | {"TMPDIR": str(tmp_path)}
        clone.environment["MANOR_SSH_COMMAND"] = clone.run(f'{prelude}echo "$MANOR_SSH_COMMAND"').stdout.strip()
        login = f"--cluster {secrets['MANOR_LOGIN']}"
        clone.run(f"git clone -q {ann.directory} .")
        wait_until(lambda: clone.run(f"manor env {login}", status=None).returncode == 0, "the token", within_s=60)
        assert "nothing has changed" in clone.run(f"manor deploy --strict {login}").stdout
        (clone.directory / ".env").write_text("PASSWORD=development\nOLD=1\n")
        done = clone.run(f"manor deploy --strict {login}")
        assert "nothing has changed" in done.stdout
        assert "differs from the cluster's in PASSWORD" in done.stdout + done.stderr
        clone.run(f"manor env pull {login}", status=1)
        clone.run(f"manor env pull --yes {login}")
        assert (clone.directory / "api.key").read_text() == API_KEY
        shown = ann.run("manor exec web sh -c 'echo $URL; cat /run/secrets/api_key' < /dev/null").stdout
        assert shown.split() == [f"db://{PASSWORD}@db", API_KEY]

        # A slow job does not deploy a value that has been corrected, although the correction changed nothing.
        ann.run("echo wrong | manor env set PASSWORD")
        with suspended_deployment(clone, login) as slow_job:
            ann.run(f"echo {PASSWORD} | manor env set PASSWORD")
            assert "nothing has changed" in ann.manor("deploy").stdout
        assert "has been deployed meanwhile" in slow_job.output and "nothing has changed" in slow_job.output
        assert ann.run("manor exec web sh -c 'echo $PASSWORD' < /dev/null").stdout.split() == [PASSWORD]

        assert "unknown or expired token" in clone.run(f"MANOR_TOKEN=ci.wrong manor deploy {login}", status=5).stderr
        clone.run("sed -i /x-manor/d compose.yaml")
        assert "runs with the cluster's variables" in clone.run(f"manor deploy {login}", status=1).stderr

        # Only who may deploy the project reads them.
        clone.run(f"manor env -p blog {login}", status=5)
        operator = ann.manor("token", "create", "olga", "--role", "operator").stdout.strip()
        agent = cluster.agent("node1", VERWALTER_PORT, operator)
        wait_until(lambda: agent.ask("GET", "/v1/projects/shop/env").status == 403, "403", tolerate=NODE_ERRORS)

        # Writers on different nodes lose nothing.
        ann.environment["MANOR_TOKEN"] = ann.token
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda n: ann.run(f"echo {n} | manor env set V{n} --cluster root@node{n}"), (1, 2, 3)))
        assert [ann.manor("env", "get", f"V{n}").stdout for n in (1, 2, 3)] == ["1\n", "2\n", "3\n"]
        clone.run(f"echo 2 | manor env set OLD {login}")
        last = json.loads(ann.manor("env", "history", "--json").stdout)[-1]
        assert (last["by"], last["name"], last["action"]) == ("ci", "OLD", "changed")

        # The files outlast a rotation and a restart of all nodes. One that misses a removal does not undo it.
        ann.manor("key", "rotate")
        cluster.run("node3", "systemctl", "stop", "verwalter")
        eventually("manor env unset OLD --cluster root@node1 || ! manor env get OLD --cluster root@node1")
        for node in ("node1", "node2"):
            cluster.run(node, "systemctl", "stop", "verwalter")
        for node in ("node2", "node3"):
            cluster.run(node, "systemctl", "start", "verwalter")
        eventually("manor env get PASSWORD --cluster root@node3", PASSWORD)
        assert "OLD" not in ann.run("manor env --cluster root@node3").stdout
        cluster.run("node1", "systemctl", "start", "verwalter")

        # The repository brings them back when no node has them.
        eventually("manor env --cluster root@node1")
        ann.manor("backup", "enable", *sftp_repository(cluster, "node1", tmp_path))
        eventually("manor env backups --json", "revision")
        for command in (["systemctl", "stop", "verwalter"], ["rm", ENV_FILE], ["systemctl", "start", "verwalter"]):
            for node in cluster.names:
                cluster.run(node, *command)
        eventually("manor env --json", "[]")
        ann.manor("env", "restore", "--yes")
        assert ann.run("manor env get URL --in web.env").stdout == f"db://{PASSWORD}@db\n"

        roots = [cluster.file(node, path) for node in cluster.names for path in ("etc", "var/lib/verwalter", "var/log")]
        encoded = subprocess.check_output(["base64"], input=f"PASSWORD={PASSWORD}".encode()).decode()[:24]
        found = subprocess.run(
            ["grep", "-rlsF", "-e", PASSWORD, "-e", API_KEY, "-e", encoded, *roots], capture_output=True
        )
        assert found.stdout == b""

        assert "deleted the login manor-ci" in ann.manor("ci", "revoke", "ci").stdout
        assert "Permission denied" in clone.run(f"manor env {login}", status=3).stderr
