"""`manor certificate` on real daemons."""

import pytest

from manor.cli import certificate, clusters
from manor.http.client import Client
from manor.trust.keys import generate_key
from tests.verwalter.certificates.pebble import self_signed
from tests.verwalter.cluster import running_cluster, until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(600)]


def test_an_own_certificate_reaches_all_nodes_and_no_log(tmp_path, monkeypatch, capsys):
    (tmp_path / "cluster.key").touch(mode=0o600)
    (tmp_path / "cluster.key").write_text(generate_key() + "\n")
    chain, key = self_signed("shop.test")
    for name, text in {"chain": chain, "key": key, "old": "".join(self_signed("shop.test", days=-1))}.items():
        (tmp_path / f"{name}.pem").write_text(text, encoding="utf-8-sig", newline="\r\n")

    def run(*words):
        return certificate.main(["--cluster", "root@shop", *map(str, words)])

    def holders():
        files = [
            *tmp_path.glob("*/var/certificates.json"),
            *tmp_path.glob("*/log/audit/*"),
            *tmp_path.glob("*/daemon.txt"),
        ]
        return sorted(str(one.relative_to(tmp_path)) for one in files if key.splitlines()[2] in one.read_text())

    with running_cluster(tmp_path, "alpha", "beta") as cluster:
        (follower,) = set(cluster.names) - {cluster.wait_leader()}
        monkeypatch.setattr(
            clusters.Cluster, "any_agent", lambda _: Client(f"{cluster.address[follower]}:{cluster.port}")
        )
        assert run("add", tmp_path / "old.pem") == 1
        assert "old.pem: the certificate has expired" in capsys.readouterr().err
        until(lambda: run("add", tmp_path / "chain.pem", tmp_path / "key.pem") == 0)
        assert capsys.readouterr().out.splitlines()[1].split()[:3] == ["shop.test", "-", "own"]
        everywhere = ["alpha/var/certificates.json", "beta/var/certificates.json"]
        assert holders() == everywhere
        cluster.kill(follower)
        (tmp_path / follower / "var/certificates.json").unlink()
        cluster.start(follower)
        until(lambda: holders() == everywhere, "a node that lost its disk gets it again")
        until(lambda: run("remove", "shop.test") == 0 or not holders())
        assert holders() == []
