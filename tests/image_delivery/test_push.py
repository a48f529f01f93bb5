"""`manor push` to real daemons: one upload, node-to-node spread, and catch-up after downtime."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from manor.cli.projects.push import main
from manor.deploy.provision.clusters import Cluster as SavedCluster
from manor.deploy.provision.clusters import ClusterFile, Host
from manor.http.client import Client, NotAuthorised
from manor.http.trust.keys import generate_key
from manor.http.trust.tokens import make_token
from manor.image_delivery.manifest import build
from tests.verwalter.cluster import ALONE, Cluster, with_sandbox
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def make_image(root: Path, files: int, text: str = "") -> Path:
    for number in range(files):
        path = root / f"d{number % 10}/f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}{number}" * 50)
    return root


def push(cluster: Cluster, name: str, image: Path, *options: str) -> int:
    url = f"http://{cluster.address[name]}:{cluster.port}"
    return main([str(image), "--sandbox", "site", "--url", url, *options])


def have(cluster: Cluster, image: str, names: Sequence[str]) -> bool:
    return all((cluster.directory / name / "images" / image).is_dir() for name in names)


def test_sent_once_and_spread_and_fetched_by_who_was_off(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "cluster.key").touch(mode=0o600)
    (tmp_path / "cluster.key").write_text(generate_key() + "\n")
    names = ("alpha", "beta", "gamma", "delta")
    cluster = Cluster(tmp_path, names)
    with_sandbox(cluster)
    image, release = make_image(tmp_path / "image", 1000), tmp_path / "release.yaml"
    release.write_text("daemons: {web: {config: /config/web.yaml}}\n")
    try:
        cluster.start(*names[:3])
        leader = cluster.wait_leader()
        wait_until(lambda: sum(one["report"] is not None for one in cluster.ask(leader, "nodes")[1].values()) == 3)
        words = ("--name", "app.1", "--role", "site", "--version", "v2", "--metadata", str(release))
        assert push(cluster, "beta", image, *words) == 0
        assert have(cluster, "app.1", names[:3])
        ids = {build(tmp_path / name / "images/app.1")[0].id for name in names[:3]}
        assert ids == {build(image)[0].id}
        assert push(cluster, "alpha", image, *words) == 0
        assert "ready" in capsys.readouterr().out
        assert push(cluster, "gamma", make_image(tmp_path / "other", 3), "--name", "app.1") == 8
        for name in names[:3]:
            assert "image: app.1" in (tmp_path / name / "etc/runtime/site/v2.yaml").read_text()
        action = {"role": "site", "action": "force_version", "version": "v2"}
        assert wait_until(lambda: (cluster.ask("beta", "action", action)[1] or {}).get("ok"))
        cluster.start("delta")
        wait_until(lambda: have(cluster, "app.1", ["delta"]), "the image to be fetched")
        wait_until(lambda: (tmp_path / "delta/etc/runtime/site/v2.yaml").exists(), "the release to be fetched")
        wait_until(lambda: cluster.ask("alpha", "nodes")[1]["delta"]["report"], "delta to be known")
        cluster.kill("delta")
        for name in names:
            cluster.states(name, {"delta": "dead"})
        wait_until(lambda: cluster.ask("alpha", "nodes")[1]["delta"]["state"] == "dead")
        assert push(cluster, "alpha", make_image(tmp_path / "third", 3), "--name", "app.3") == 0
        assert "delta or its verwalter is down; it fetches what it needs when it is back" in capsys.readouterr().out
        assert have(cluster, "app.3", names[:3])
    finally:
        cluster.close()
        print(cluster.log("delta")[-2000:] if "delta" in cluster.processes else "")


@pytest.mark.slow
def test_without_a_key_every_node_is_sent_to(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cluster = Cluster(tmp_path, ("alpha", "beta"))
    with_sandbox(cluster)
    try:
        cluster.start()
        leader = cluster.wait_leader()
        wait_until(lambda: all(one["report"] is not None for one in cluster.ask(leader, "nodes")[1].values()))
        assert push(cluster, leader, make_image(tmp_path / "image", 20), "--name", "app.1") == 0
        assert have(cluster, "app.1", cluster.names)
        assert push(cluster, leader, tmp_path / "image", "--name", "app.1", "--nodes", "nobody") == 2
        assert push(cluster, leader, tmp_path / "nothing", "--name", "app.1") == 2
        assert main([str(tmp_path / "image"), "--name", "x", "--sandbox", "site", "--url", "http://127.0.0.1:9"]) == 3
    finally:
        cluster.close()
    assert "`nobody` has no sandbox" in capsys.readouterr().err


def test_a_limited_token_delivers_only_to_the_sandboxes_of_its_roles(tmp_path, capsys, monkeypatch):
    tokens = {role: make_token(role, "deployer", roles_allowed=(f"{role}*",)) for role in ("shop", "site", "bank")}
    (tmp_path / "tokens.yaml").touch(mode=0o600)
    (tmp_path / "tokens.yaml").write_text("".join(entry for _, entry in tokens.values()))
    cluster, image = Cluster(tmp_path, ["alpha"], ALONE), make_image(tmp_path / "image", 3)
    with_sandbox(cluster)
    roles = "schema: 1\nroles: {shop: {template: site/v1, sandbox: site, daemons: {web: {instances: 1}}}}"
    cluster.write("alpha", "scheduler/v1/roles.yaml", roles)  # before the role's first release
    try:
        cluster.start()
        wait_until(
            lambda: "shop" in (cluster.ask("alpha", "roles", Authorization=f"Bearer {tokens['shop'][0]}")[1] or ())
        )
        for role, status in (("bank", 5), ("site", 5), ("shop", 0)):
            monkeypatch.setenv("VERWALTER_TOKEN", tokens[role][0])
            assert push(cluster, "alpha", image, "--name", "app.1") == status
        agent = Client(f"{cluster.address['alpha']}:{cluster.port}", tokens["bank"][0])
        what = {"sandbox": "site", "name": "app.1", "id": build(image)[0].id}
        for method, path in (("POST", "commit"), ("POST", "spread"), ("PUT", f"objects/site/app.1/{what['id']}")):
            assert agent.ask(method, f"/v1/delivery/{path}", what).status == 403
        saved = SavedCluster("live", tmp_path, ClusterFile())
        monkeypatch.delenv("VERWALTER_TOKEN")
        monkeypatch.setenv("HOME", str(tmp_path))
        without_token = replace(saved.agent(Host(login="a", name="a", address="")), url=agent.url, through=None)
        with pytest.raises(NotAuthorised, match="run `manor login`, or in CI set MANOR_TOKEN"):
            without_token.get("/v1/roles")
        release = b"daemons: {web: {image: app.1, config: /config/web.yaml}}"
        with pytest.raises(NotAuthorised, match=r"^`bank` is limited to bank\*; this needs .* `--project shop`$"):
            agent.send("PUT", "/v1/delivery/runtime/shop/v9", release)
        agent.send("PUT", "/v1/delivery/runtime/bank/v9", release)
        assert [file.parent.name for file in tmp_path.glob("alpha/etc/runtime/*/v9.yaml")] == ["bank"]
        assert [agent.ask("GET", f"/v1/delivery/base/{path}").status for path in ("shop", "site/v1")] == [403, 403]
    finally:
        cluster.close()
    assert "to the sandbox `site`; this needs a token with `--project shop`" in capsys.readouterr().err
