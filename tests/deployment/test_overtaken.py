"""A deployment that another one overtakes checks and plans again, against that release."""

import pytest

from manor.delivery.releases import encode_release
from manor.deployment import deploy
from manor.deployment.execute import upload
from tests.deployment.test_plan import kind, project  # noqa: F401 (fixtures)


@pytest.mark.parametrize(
    ("module", "step"), [(deploy, "check_provenance"), (upload, "deliver_all")], ids=["in the build", "in the upload"]
)
def test_it_starts_over(project, monkeypatch, module, step):  # noqa: F811
    def overtaken(*arguments, **keywords):
        monkeypatch.setattr(module, step, original)
        result = original(*arguments, **keywords)
        project.cluster._play.runtime["shop"]["v3"] = next(iter(project.cluster._play.runtime["shop"].values()))
        project.cluster._releases.put("shop", "v3", encode_release(project.cluster._play.runtime["shop"]["v3"]))
        assert project.cluster.send_action({"role": "shop", "action": "start_update", "version": "v3"})["ok"]
        return result

    original = getattr(module, step)
    monkeypatch.setattr(module, step, overtaken)
    output = project.manor("deploy --version v2")
    assert output.count("shop: v3 has been deployed meanwhile; checking this deployment against that") == 1
    assert "v3" in project.cluster.changes[-1]["replaces"]
    assert project.cluster.view().projects["shop"].version == "v2"
