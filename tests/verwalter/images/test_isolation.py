"""A deployer cannot reach other roles through delivery."""

import asyncio
from types import SimpleNamespace

import pytest

from manor.delivery.releases import Releases
from manor.http.errors import HttpProblem
from manor.lithos.process_config import SandboxConfig
from manor.trust.tokens import Identity
from manor.verwalter.images.routes import DeliveryApi
from manor.verwalter.render.node_report import LocalLithos


def test_a_limited_token_declares_and_reads_only_its_roles(tmp_path):
    node = SimpleNamespace(membership=None, cluster_keys=None, identity=SimpleNamespace(hostname="n1"))
    api = DeliveryApi(
        node,
        None,
        SimpleNamespace(keys=None),
        SimpleNamespace(releases=Releases(tmp_path), published=asyncio.Event()),
        None,
    )

    def call(handler, role):
        body, token = b"daemons: {web: {image: a}}\nrole: {version: latest}", Identity("ci", "deployer", ("shop*",))
        request = SimpleNamespace(parameters={"role": role, "version": "v1"}, query={}, body=body, identity=token)
        asyncio.run(handler(request))

    call(api._put_release, "shop")
    for handler in (api._put_release, api._base):
        with pytest.raises(HttpProblem, match="may not act on the role `bank`"):
            call(handler, "bank")
    assert list(tmp_path.glob("*/*.yaml")) == [tmp_path / "shop/v1.yaml"]


def test_an_image_of_another_sandbox_is_not_a_new_roles_image_directory(tmp_path):
    for name in ("dev", "proc", "sys"):
        (tmp_path / "app.1" / name).mkdir(parents=True)
    lithos = LocalLithos(tmp_path / "status.json", {}, default=SandboxConfig(image_dir=f"{tmp_path}/@{{role}}"))
    assert lithos.place("app.1") is None
    assert lithos.place("shop").image_dir == tmp_path / "shop"
