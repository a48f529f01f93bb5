"""A deployer cannot reach other roles through delivery."""

from manor.lithos.process_config import SandboxConfig
from manor.verwalter.render.node_report import LocalLithos


def test_an_image_of_another_sandbox_is_not_a_new_roles_image_directory(tmp_path):
    for name in ("dev", "proc", "sys"):
        (tmp_path / "app.1" / name).mkdir(parents=True)
    lithos = LocalLithos(tmp_path / "status.json", {}, default=SandboxConfig(image_dir=f"{tmp_path}/@{{role}}"))
    assert lithos.place("app.1") is None
    assert lithos.place("shop").image_dir == tmp_path / "shop"
