"""`manor backup` on real nodes. The repository is on the last one: SFTP, or the SeaweedFS in MANOR_TEST_WEED."""

import json
import os
import re
import shutil
import subprocess
import time

import pytest

from manor.config.ports import VERWALTER_PORT
from manor.http.client import NotAuthorised
from tests.cli.demo.snapshot import installed_machines
from tests.deploy.compose.deployment import Deployer
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200)]

DOCKERFILE = """\
FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir /data && chown 999:999 /data
USER 999:999
"""
COMPOSE = """\
services:
  db:
    build: .
    command: [sh, -c, "while echo row >> /data/rows; do sleep 0.1; done"]
    stop_grace_period: 1s
    volumes: [data:/data, ./site:/site]
volumes: { data: }
"""


def sftp_repository(cluster, host, directory):
    key, known_hosts, address = directory / "sftp-key", directory / "known_hosts", cluster.address(host)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    script = 'useradd -m -p "*" store; mkdir /home/store/.ssh; echo "$0" > /home/store/.ssh/authorized_keys'
    cluster.run(host, "sh", "-ec", script, key.with_suffix(".pub").read_text().strip())
    known_hosts.write_text(cluster.run(host, "ssh-keyscan", address))
    return [f"sftp:store@{address}:/home/store/backups", f"--ssh-key={key}", f"--known-hosts={known_hosts}"]


def s3_repository(cluster, host, monkeypatch):
    address, keys = cluster.address(host), {"accessKey": "test-key", "secretKey": "test-secret"}
    shutil.copy(os.environ["MANOR_TEST_WEED"], cluster.file(host, "/usr/local/bin/weed"))
    identity = {"name": "test", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    cluster.file(host, "/etc/s3.json").write_text(json.dumps({"identities": [identity]}))
    server = ["weed", "server", "-dir=/srv", f"-ip={address}", "-master.telemetry=false", "-volume.max=100"]
    cluster.run(host, "systemd-run", *server, "-master.volumeSizeLimitMB=64", "-s3", "-s3.config=/etc/s3.json")
    wait_until(lambda: cluster.connect(host, 8333).close() or True, "the S3 server", tolerate=NODE_ERRORS)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", keys["accessKey"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", keys["secretKey"])
    return [f"s3:http://{address}:8333/backups"]


def check_deploy_rights(cluster, node, token, key):
    """A deployer has a token and a login without privileges, and the API's daemon acts for them."""
    agent = cluster.agent(node, VERWALTER_PORT, token)
    assert key not in json.dumps([agent.get(f"/v1/{path}") for path in ("schedule", "status", "nodes", "roles")])
    with pytest.raises(NotAuthorised):
        agent.get("/v1/backups/blog/data/20261224T180000Z.dump/0")
    search = 'grep -rlsF "$0" /etc/manor /var/lib/manor/backup* /var/lib/verwalter/*.json || true'
    listing = """echo '{"operation": "list"}' | /usr/lib/manor/bin/python3 -Im manor.cli.node_calls backup"""
    assert "/etc/manor/backup.json" in cluster.run(node, "sh", "-c", search, key)
    for account in ("nobody", "verwalter"):
        assert cluster.run(node, "runuser", "-u", account, "--", "sh", "-c", search, key) == ""
    response = json.loads(cluster.run(node, "runuser", "-u", "nobody", "--", "sh", "-c", listing))
    assert response["snapshots"] == [] and "Permission denied" in response["failure"]["text"]


@pytest.mark.parametrize(
    "is_s3", [pytest.param(False, id="sftp"), pytest.param(True, id="s3", marks=pytest.mark.backups)]
)
def test_a_volume_survives_the_loss_of_its_cluster(tmp_path, monkeypatch, is_s3):
    project = tmp_path / "shop"
    project.mkdir()
    shutil.copy(shutil.which("busybox"), project)
    (project / "Dockerfile").write_text(DOCKERFILE)
    (project / "compose.yaml").write_text(COMPOSE)
    (project / "site").mkdir()
    for name in ("index", "install"):
        (project / "site" / name).touch()
    with installed_machines(2) as cluster:
        old, new = cluster.names
        user = Deployer(cluster, tmp_path / "old", None)

        def manor(*words, status=0):
            started_at = time.monotonic()
            output = user.manor(project, *words, status=status)
            print(f"{time.monotonic() - started_at:5.1f} s  manor {' '.join(words[:4])}")
            return output

        def in_db(script, name="shop"):
            return manor("exec", f"{name}/db", "sh", "-ec", script).strip()

        repository = s3_repository(cluster, new, monkeypatch) if is_s3 else sftp_repository(cluster, new, tmp_path)
        manor("setup", old)
        manor("deploy")
        rows = int(in_db("rm /site/install; echo first > /data/note; wc -l < /data/rows"))
        token = manor("token", "create", "ci", "--role=deployer").strip()
        key = re.search(r"recovery key: (\w+)", manor("backup", "enable", *repository, "--schedule", "every 5s"))[1]

        def has_both_backups():
            return len({backup["volume"] for backup in json.loads(manor("backup", "list", "--json"))}) == 2 or None

        wait_until(has_both_backups, "the scheduled backups", within_s=180, tolerate=NODE_ERRORS)
        wait_until(lambda: "off-site" in manor("volumes") or None, "the node's report of them")
        check_deploy_rights(cluster, old, token, key)
        cluster.kill_node(old)

        user = Deployer(cluster, tmp_path / "new", None)
        manor("setup", new)
        assert "--key-file" in manor("backup", "enable", *repository, status=1)
        (tmp_path / "key").write_text(f"{key}\r\n")
        # The old node may have died with the repository's exclusive lock, which is a hazard.
        enabled = user.complete(project, "backup", "enable", *repository, f"--key-file={tmp_path / 'key'}", "--yes")
        assert key not in enabled.stdout
        hazards = re.findall("hazard: .*", enabled.stdout + enabled.stderr)
        assert [hazard for hazard in hazards if "the repository is locked" not in hazard] == []

        # Restore, then deploy. The old node may have died between the two backups of a set, which is a hazard.
        manor("backup", "restore", "shop", "-p", "staging", "--yes")
        (project / "site/new").touch()
        manor("start", "-p", "staging", "--allow-outbound")  # it is a recovery under another name, and not a copy
        manor("deploy", "-p", "staging")
        assert in_db("ls /site", "staging").split() == ["index", "new"]  # it is still files, and `install` is deleted
        assert in_db("touch /data/writable; cat /data/note", "staging") == "first"

        cluster.run(new, "sh", "-c", "rm -f /home/store/backups/locks/*")  # a dead node's would last for 30 minutes

        # Deploy, then restore: the backup of the new, empty volume does not count. This clone lacks ./site.
        shutil.rmtree(project / "site")
        assert "already runs as `staging`" in manor("deploy", status=1)
        manor("deploy", "--yes")
        manor("backup", "now", "shop")
        assert f"on {new}'s own disk" in manor("volumes")  # this node is also the repository's server
        plan = user.complete(project, "backup", "restore", "shop/data", "--dry-run", status=1)
        assert "replaces: the live copy" in plan.stdout and "unless it is gone, the workers" in plan.stderr
        in_db("test ! -e /data/note")
        manor("backup", "restore", "shop", "--yes")
        assert in_db("ls /site") == "index"
        note, restored_rows = in_db("cat /data/note; wc -l < /data/rows").split()
        assert note == "first"
        assert int(restored_rows) >= rows

        # Going back rejects the later backup.
        earlier = json.loads(manor("backup", "list", "data", "--json"))[-2]["id"][:8]
        manor("backup", "now", "data")
        manor("backup", "restore", "shop/data", "--snapshot", earlier, "--yes")  # it is the lost cluster's too
        plan = user.complete(project, "backup", "restore", "shop/data", "--dry-run", status=1)
        assert f"from:     {earlier}" in plan.stdout

        manor("volumes", "save", "shop/data", str(tmp_path / "saved.tar.gz"))
        assert in_db("cat /data/note") == "first"  # it runs again when the command returns
        assert "saved.tar.gz" in manor("backup", "list", "shop")

        # An archive without a top directory leaves the volume's owner alone, and `load` waits for the service.
        subprocess.run(["tar", "-czf", tmp_path / "empty.tar.gz", "-T", "/dev/null"], check=True)
        manor("volumes", "load", "shop/data", str(tmp_path / "empty.tar.gz"), "--yes")
        assert in_db("touch /data/writable; ls /data/writable; test ! -e /data/note") == "/data/writable"

        manor("backup", "disable", "--yes")
        assert not cluster.file(new, "/etc/manor/backup.json").exists()
