"""Certificates on real daemons: from `domains` to HTTPS through nginx, and `manor certificate`."""

import ssl
import sys

import pytest

from manor.cli.access import certificate
from manor.deploy.provision import clusters
from manor.http.client import Client
from manor.http.trust.keys import generate_key
from tests.ingress.nginx import Ingress
from tests.verwalter.certificates.pebble import Pebble, self_signed
from tests.verwalter.cluster import SITE, Cluster, running_cluster, with_sandbox
from tests.waiting import wait_until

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
        wait_until(lambda: run("add", tmp_path / "chain.pem", tmp_path / "key.pem") == 0)
        output = capsys.readouterr()
        assert output.out.splitlines()[1].split()[:3] == ["shop.test", "-", "own"]
        assert "chain.pem has no intermediate certificate" in output.err
        (tmp_path / "full.pem").write_text(chain + self_signed("issuer.test")[0])
        assert run("add", tmp_path / "full.pem", tmp_path / "key.pem") == 0
        assert "intermediate" not in capsys.readouterr().err
        everywhere = ["alpha/var/certificates.json", "beta/var/certificates.json"]
        assert holders() == everywhere
        cluster.kill(follower)
        (tmp_path / follower / "var/certificates.json").unlink()
        cluster.start(follower)
        wait_until(lambda: holders() == everywhere, "a node that lost its disk gets it again")
        wait_until(lambda: run("remove", "shop.test") == 0 or not holders())
        assert holders() == []


def test_a_domain_is_served_over_http_until_the_ca_is_up_and_then_over_https(tmp_path, monkeypatch):
    """alpha leads and orders; beta runs the ingress. All of it is in a network namespace."""
    monkeypatch.setenv("no_proxy", "*")
    (tmp_path / "cluster.key").touch(mode=0o600)
    (tmp_path / "cluster.key").write_text(generate_key() + "\n")
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index.html").write_text("hello")

    def scenario():
        pebble = ingress.enter_context(Pebble(tmp_path, httpPort=80))
        pebble.process.kill()
        ingress.network.run("ip", "route", "add", "local", "10.213.0.0/16", "dev", "lo")  # every service's address
        ingress.spawn(sys.executable, "-m", "http.server", "8000", cwd=tmp_path / "site")
        cluster = Cluster(tmp_path, ["alpha", "beta"])
        ingress.callback(cluster.close)
        with_sandbox(cluster)
        roles = SITE.replace("sandbox: null", "sandbox: site").replace("3,", "0, domains: ['localhost:8000'],")
        for name, plans, label in (("alpha", tmp_path, "edge"), ("beta", ingress.directory, "null")):
            cluster.write(name, "scheduler/v1/roles.yaml", roles)
            with (tmp_path / name / "lithos/sandboxes/site.yaml").open("a") as file:
                file.write("allow-published-ports: [80, 443]\n")
            with (tmp_path / name / "etc/verwalter.yaml").open("a") as file:
                file.write(f"acme: {{directory: '{pebble.url}', ca: {pebble.ca}}}\n")
                file.write(f"ingress: {{plan-dir: {plans}, runtime-dir: {plans}, label: {label}}}\n")
                file.write("candidate: false\n" if name == "beta" else "")
        cluster.start()
        plan = ingress.directory / "plan.json"
        wait_until(plan.exists, "a plan", 180)
        ingress.spawn(sys.executable, "-m", "manor.ingress.runner", ingress.directory, ingress.directory)

        def reported():
            problems = cluster.ask("alpha", "problems")[1]["problems"]
            return " ".join(one["message"] for one in problems if one["kind"] == "certificate_failed")

        wait_until(lambda: f"HTTP: {pebble.url}" in reported(), "the unreachable CA is reported", 180)
        wait_until(lambda: ingress.request("localhost") == (200, "hello"))
        pebble.start()
        root = pebble.root()
        browser = ssl.create_default_context(cadata=root)
        wait_until(lambda: ingress.request("localhost", tls=browser) == (200, "hello"), "HTTPS", 400)
        wait_until(lambda: ingress.request("localhost") == (308, "https://localhost/"))
        assert (reported(), pebble.issued()) == ("", 1)

        before = plan.read_text()
        wait_until(lambda: cluster.ask("beta", "certificates/renew", {"domain": "localhost"})[0] == 200)
        wait_until(
            lambda: plan.read_text() != before,
            "a renewal, although HTTP is now redirected",
            180,
            tolerate=FileNotFoundError,
        )

        # Without any wait: the command returns only once nginx has the certificate.
        chain, key = self_signed("localhost")
        (tmp_path / "own.pem").write_text(chain + key)
        agent = Client(f"{cluster.address['alpha']}:{cluster.port}")
        monkeypatch.setattr(clusters.Cluster, "any_agent", lambda _: agent)
        assert certificate.main(["--cluster", "root@shop", "add", str(tmp_path / "own.pem")]) == 0
        assert ingress.request("localhost", tls=ssl.create_default_context(cadata=chain)) == (200, "hello")
        assert certificate.main(["--cluster", "root@shop", "remove", "localhost"]) == 0
        assert ingress.request("localhost", tls=browser) == (200, "hello")

    with Ingress() as ingress:
        ingress.network.call(scenario)
