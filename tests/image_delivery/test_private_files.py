"""A native image is delivered without modes, so its private files stop a deployment and a push."""

import contextlib
import subprocess
from types import SimpleNamespace

import pytest

from manor.cli.projects import push
from manor.deploy.deployment.assemble import native_project
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.release import DeployFailed
from manor.image_delivery.private_files import check_private_files


def make_image(root, modes, config="executable: /app\n"):
    """Write the files, and give them and the directories among `modes` their modes."""
    for path, text in {"config/web.yaml": config, **{path: "x" for path in modes if not path.endswith("/")}}.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text("" if path.endswith("lock") else text)
    for path, mode in modes.items():
        if path.endswith("/"):
            (root / path).mkdir(parents=True, exist_ok=True)
        (root / path).chmod(mode)
    return root


@pytest.mark.parametrize(
    ("modes", "named"),
    [
        ({"app/key.pem": 0o600, "app/page": 0o644}, "/app/key.pem"),
        ({"app/my key": 0o640}, "'/app/my key'"),
        ({"keys/old/a": 0o644, "keys/": 0o750}, "/keys"),
        ({"root/.netrc": 0o600, "root/.profile": 0o644, "root/": 0o700}, "/root/.netrc"),
        (dict.fromkeys("abcde", 0o400), "/a /b /c and 2 more"),
        ({"etc/shadow": 0o640, "var/cache/ldconfig/aux-cache": 0o600, "run/lock": 0o600, "empty/": 0o700}, None),
    ],
)
def test_a_file_is_private_by_its_own_mode_or_its_directorys(tmp_path, modes, named):
    causes = [finding.message.partition(", but")[0] for finding in check_private_files(make_image(tmp_path, modes), "")]
    assert causes == ([f"only its owner may read {named}"] if named else [])


def test_an_image_that_keeps_its_modes_may_have_private_files(tmp_path):
    image = make_image(tmp_path, {"key": 0o600}, "executable: /app\nwritable-root: true\n")
    assert not list(check_private_files(image, "app"))


def test_a_deployment_stops_until_the_printed_command_has_run(tmp_path):
    image = make_image(tmp_path / "app", {"keys/a b": 0o600, "keys/": 0o700})
    options, said = DeployOptions(strict=True), []
    roles = native_project.NativeRoles(options, tmp_path, {"shop": ProjectRole(image="./app")})

    def deploy():
        review = Review.of(options, said.append, is_deployment=True)
        roles.build(SimpleNamespace(display=None), (), review, contextlib.ExitStack())
        review.confirm()

    with pytest.raises(DeployFailed, match="nothing was deployed; settle the hazard above"):
        deploy()
    command = said.pop().split("`")[1]
    subprocess.run(command.replace(" /", " ./"), shell=True, cwd=image, check=True)
    deploy()
    assert not said


@pytest.mark.parametrize(("options", "status", "uploads"), [([], 1, 0), (["--yes"], 0, 1)])
def test_a_push_needs_a_yes(tmp_path, monkeypatch, capsys, options, status, uploads):
    pushed = []
    monkeypatch.setattr(push, "_way", lambda _options: (None, None))
    monkeypatch.setattr(push, "Connection", lambda _agent: SimpleNamespace(check_protocol=lambda: None))
    monkeypatch.setattr(push, "push", lambda *call: pushed.append(call) or 0)
    image = make_image(tmp_path, {"key": 0o600})

    assert push.main([str(image), "--sandbox", "site", "--name", "app.1", *options]) == status

    assert len(pushed) == uploads
    assert f"hazard: {image}: only its owner may read /key" in capsys.readouterr().err
