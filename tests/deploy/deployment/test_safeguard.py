"""Deployments that are probably mistakes: real git repositories and Compose files, against canned API responses."""

import io
import os
import re
import subprocess
import sys
from functools import partial

import msgspec
import pytest

from manor.config.errors import ManorError
from manor.deploy.compose.compiler import compile_release
from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.service import Target
from manor.deploy.deployment import manifest
from manor.deploy.deployment.assemble.checkout import read_checkout, without_credentials
from manor.deploy.deployment.assemble.compilation import (
    Compilation,
)
from manor.deploy.deployment.assemble.compose_project import ComposeProject
from manor.deploy.deployment.assemble.provenance import check_provenance, check_uncommitted, record_origin
from manor.deploy.deployment.assemble.source_hazards import env_files_changed
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.release import DeployFailed
from manor.model.origin import origin_of
from manor.model.responses import Status
from tests.deploy.client.responses import decoding_method
from tests.deploy.compose.unbuilt_release import release_with

ACME = "https://ci:token@git.example.com/acme/shop.git"


def git(directory, *words, day=1):
    environ = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": f"2026-01-{day:02}T00:00:00Z"}
    identity = ["-c", "user.name=a", "-c", "user.email=a@example.com"]
    subprocess.run(["git", "-C", directory, *identity, *words], env=environ, check=True, capture_output=True)


def commit(directory, subject, day):
    git(directory, "commit", "--allow-empty", "-m", subject, day=day)


def repository(directory, url):
    directory.mkdir()
    git(directory, "init")
    commit(directory, f"start {directory.name}", 1)
    if url:
        git(directory, "remote", "add", "origin", url)
    return directory


class Cluster:
    """The responses of a cluster where `shop` runs with the volume `data`. Also the display."""

    def __init__(self, deployed_from, volumes=("data",), on_disk=()):
        self.role = {"version": "v1", "versions": ["v1"], "sandbox": "shop", "volumes": dict.fromkeys(volumes, "node1")}
        self.responses = {
            "/v1/status": Status(),
            "/v1/roles": {"shop": self.role},
            "/v1/releases/shop": {"v1": read_checkout(deployed_from).origin},
            "/v1/nodes": {"node1": {"report": {"sandboxes": {"shop": {"volumes": [*volumes, *on_disk]}}}}},
        }
        self.said = []

    @decoding_method
    def get(self, path):
        return self.responses.get(path, {})

    def say(self, text):
        self.said.append(text)

    def check(self, directory, *, volume="data", name="shop", is_named=False, env_files=(), targets=(), **reaction):
        text = f"services: {{db: {{image: db, volumes: ['{volume}:/data']}}}}\nvolumes: {{data: }}"
        (directory / "compose.yaml").write_text(text)
        project = load_project(directory, {}, Selection(name=name), Diagnostics())
        self.said = []
        native = compile_release(project, Target(), Diagnostics())
        targets = [manifest.Target(project=one) for one in targets]
        options = DeployOptions(project_name=name if is_named else None, env_file=env_files, targets=targets)
        compiled = Compilation(options, project, Diagnostics(), directory, None, native)
        self.provenance = ComposeProject(compiled).provenance(self, compiled)
        review = Review(self.say, DeployOptions(**reaction or {"yes": True}))
        review.report(check_provenance(self, self.provenance))
        review.confirm()
        return "\n".join(self.said)

    def check_built(self, *volumes):
        metadata = {"daemons": {"db": {"named_volumes": list(volumes)}}}
        self.said = []
        release = record_origin(release_with(metadata), self.provenance)
        return "\n".join(self.said), release.metadata


@pytest.fixture
def acme(tmp_path):
    commit(repository(tmp_path / "acme", ACME), "fix the cart", 5)
    return tmp_path / "acme"


@pytest.mark.parametrize(
    ("url", "recorded"),
    [
        (ACME, "https://git.example.com/acme/shop.git"),
        ("https://token@example.com/a?access_token=x#y", "https://example.com/a"),
        ("https://ci:p@s/s?@example.com/a", "https://example.com/a"),
        ("ssh://git@example.com:2222/a.git", "ssh://example.com:2222/a.git"),
        ("git@example.com:a/b.git", "example.com:a/b.git"),
        ("/srv/git/a.git", "/srv/git/a.git"),
    ],
)
def test_credentials_are_not_recorded(url, recorded):
    assert without_credentials(url) == recorded


def test_a_release_records_its_origin(acme):
    git(acme, "config", "user.email", "ann@example.com")
    cluster = Cluster(acme)
    assert cluster.check(acme) == ""
    origin = origin_of(cluster.check_built("data")[1])
    assert origin.repository == "https://git.example.com/acme/shop.git" and b"token" not in msgspec.json.encode(origin)
    assert (origin.deployer, origin.subject, origin.dirty) == ("ann@example.com", "fix the cart", True)
    assert origin.commit == (acme / ".git/refs/heads" / origin.branch).read_text().strip()
    git(acme, "add", "compose.yaml")
    assert read_checkout(acme).origin.dirty
    commit(acme, "add the Compose file", 6)
    assert not read_checkout(acme).origin.dirty


def test_uncommitted_changes_of_the_project_get_one_line_that_strict_accepts(acme):
    (acme / "shop").mkdir()
    for name in ("other.py", "shop/a b.py", "shop/c.py"):
        (acme / name).touch()
    (acme / ".gitignore").write_text("compose.yaml")
    git(acme, "add", ".")
    commit(acme, "add the code", 6)
    cluster = Cluster(acme / "shop")

    def lines_after_editing(name):
        (acme / name).write_text("edited")
        cluster.check(acme / "shop")
        Review(cluster.say).report(check_uncommitted(cluster.provenance))
        return cluster.said

    line = "this release is built with uncommitted changes: shop/a b.py"
    assert lines_after_editing("other.py") == []
    (acme / "shop/.vagga").mkdir()
    for name in (".env", ".env.staging", "db.env", ".DS_Store", ".vagga/cache"):
        assert lines_after_editing(f"shop/{name}") == []
    assert lines_after_editing("shop/new.py") == [line.replace("a b", "new")]
    assert lines_after_editing("shop/a b.py") == [f"{line} and 1 more"]
    assert lines_after_editing("shop/c.py") == [f"{line} and 2 more"]


@pytest.mark.parametrize("url", ["https://git.example.com/globex/shop.git", None])
def test_another_repository_under_a_taken_name(acme, tmp_path, url):
    cluster, globex = Cluster(acme), repository(tmp_path / "globex", url)
    warning = cluster.check(globex)
    assert "from https://git.example.com/acme/shop.git" in warning and "take over its volumes" in warning
    cluster.role.update(version=None, volumes={})
    pins = {"shop/data": {"host": "node1", "ts": 1}}
    cluster.responses["/v1/schedule"] = {"data": {"state": {"_cluster": {"volumes": pins}}}}
    assert "take over its volumes" in cluster.check(globex), "it is removed, but its volumes are still there"
    pins.clear()
    assert not cluster.check(globex)


def test_another_directory_of_the_repository_or_none_is_another_project(acme, tmp_path):
    (acme / "admin").mkdir()
    assert "admin/ in https://" in Cluster(acme).check(acme / "admin")
    assert "outside any git repository" in Cluster(acme).check(tmp_path)
    assert Cluster(tmp_path).check(acme) == ""


@pytest.mark.parametrize("url", ["git@git.example.com:Acme/shop", "https://example.org/moved.git"])
def test_a_newer_commit_from_another_address_is_no_hazard(acme, url):
    cluster = Cluster(acme)
    git(acme, "remote", "set-url", "origin", url)
    commit(acme, "made with a slow clock", 2)
    assert cluster.check(acme) == ""


def test_an_older_commit(acme, tmp_path):
    git(tmp_path, "clone", "--depth=1", f"file://{acme}", "clone")
    clone = tmp_path / "clone"
    git(clone, "remote", "set-url", "origin", "ssh://git@git.example.com:22/acme/shop")
    commit(acme, "fix a leak", 6)
    cluster = Cluster(acme)
    assert "would undo the newer changes" in cluster.check(clone)
    commit(clone, "as a shallow clone in CI has it", 7)
    assert cluster.check(clone) == ""
    git(acme, "checkout", "HEAD~2")
    warning = cluster.check(acme)
    assert "(fix a leak)" in warning and "would undo 2 commits" in warning


@pytest.mark.parametrize("day", [4, 5], ids=["a wrong clock", "the same second"])
def test_an_older_commit_whose_clone_lacks_the_newer_one_whatever_their_dates(acme, tmp_path, day):
    git(tmp_path, "clone", "acme", "job")
    git(tmp_path / "job", "remote", "set-url", "origin", ACME)
    commit(acme, "revert the fix", day)
    assert "this checkout is older" in Cluster(acme).check(tmp_path / "job")


def test_the_remedy_for_an_older_commit_passes_strict(acme, tmp_path):
    git(acme, "remote", "set-url", "origin", acme)
    git(tmp_path, "clone", acme, "clone")
    commit(acme, "fix a leak", 6)
    cluster = Cluster(acme)
    git(tmp_path / "clone", *re.search("`git (.*?)`", cluster.check(tmp_path / "clone"))[1].split())
    assert cluster.check(tmp_path / "clone", strict=True) == ""


@pytest.mark.parametrize(("role", "state"), [({}, "already runs"), ({"version": None, "volumes": {}}, "last ran")])
def test_the_remedy_for_a_renamed_project_passes_strict(acme, role, state):
    cluster = Cluster(acme)
    cluster.role.update(role)
    pins = {"shop/data": {"host": "node1", "ts": 1}}
    cluster.responses["/v1/schedule"] = {"data": {"state": {"_cluster": {"volumes": pins}}}}
    name = re.search(f"{state} as .*write `name: (.*?)`", cluster.check(acme, name="store"))[1]
    assert cluster.check(acme, name=name, strict=True) == ""


def test_a_renamed_project(acme, tmp_path):
    cluster = Cluster(acme)
    assert "already runs as `shop`" in cluster.check(acme, name="store")
    assert cluster.check(acme, name="staging", is_named=True) == ""
    assert cluster.check(repository(tmp_path / "blog", None), name="blog") == ""


def test_a_checkout_that_git_refuses_is_not_taken_for_no_repository(acme, monkeypatch):
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    for query in (read_checkout, tracked_files):
        with pytest.raises(ManorError, match=r"cannot read the git checkout in .*dubious ownership"):
            query(acme)


def test_a_renamed_target(acme):
    check = partial(Cluster(acme).check, acme, name="store", is_named=True)
    assert "write `project: shop` in its target" in check(targets=["store"])
    assert check(targets=["store", "shop"]) == check(targets=["other", "store"]) == ""


def test_a_project_that_is_renamed_together_with_its_volume(acme):
    cluster = Cluster(acme, volumes=["old"])
    cluster.check(acme)
    origin = origin_of(cluster.check_built()[1])
    cluster.responses["/v1/releases/shop"]["v1"] = origin
    assert "without the data that `shop` has in the volume `old`" in cluster.check(acme, name="store")
    cluster.responses["/v1/releases/shop"]["v1"] = msgspec.structs.replace(origin, compose_file="monitoring.yaml")
    assert cluster.check(acme, name="store") == ""


def test_a_project_that_is_renamed_while_it_is_down(acme):
    cluster = Cluster(acme)
    cluster.role.update(version=None, volumes={})
    assert cluster.check(acme, name="store") == ""  # its volumes are deleted too
    pins = {key: {"host": "node1", "ts": 1} for key in ("shop/data", "store/data")}
    cluster.responses["/v1/schedule"] = {"data": {"state": {"_cluster": {"volumes": pins}}}}
    assert "last ran as `shop`, which has its current data in the volume `data`" in cluster.check(acme, name="store")

    cluster.responses["/v1/roles"]["store"] = {"version": None, "versions": ["v2"]}
    cluster.responses["/v1/releases/store"] = {"v2": read_checkout(acme).origin}
    assert cluster.check(acme, name="store") == ""
    assert "last ran as `store`" in cluster.check(acme, name="shop")


def test_a_renamed_project_without_git(tmp_path):
    cluster = Cluster(tmp_path)
    assert cluster.check(tmp_path, name="store") == ""
    (tmp_path / ".vagga/.compose/shop").mkdir(parents=True)
    assert "already runs as `shop`" in cluster.check(tmp_path, name="store")


def test_a_renamed_project_whose_only_volume_is_a_written_directory(acme):
    (acme / "uploads").mkdir()
    (acme / "uploads/logo.png").write_text("logo")
    cluster = Cluster(acme, volumes=["uploads-9ba88c"])
    assert "already runs as `shop`" in cluster.check(acme, volume="./uploads", name="store")


def test_only_a_yes_continues(acme, monkeypatch):
    cluster = Cluster(acme)
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n\nno\n"))
    monkeypatch.setattr(os, "isatty", lambda _descriptor: True)
    monkeypatch.setenv("CI", "")
    assert cluster.check(acme, name="store", yes=False).endswith("Deploy anyway? [y/N]")
    for strict in (False, False, False, True):  # the third meets the end of input
        with pytest.raises(DeployFailed, match="nothing was deployed"):
            cluster.check(acme, name="store", strict=strict)
    assert cluster.check(acme, strict=True) == ""


@pytest.mark.parametrize(
    ("is_terminal", "ci", "asks"),
    [(True, "", True), (True, "true", False), (False, "", False)],
)
def test_only_a_person_is_asked(monkeypatch, is_terminal, ci, asks):
    monkeypatch.setattr(os, "isatty", lambda _descriptor: is_terminal)
    monkeypatch.setenv("CI", ci)
    assert Review.of(DeployOptions(), print).asks is asks
    assert not Review.of(DeployOptions(strict=True), print).asks


@pytest.mark.parametrize(
    ("before", "now", "is_hazard"),
    [
        ("../../tmp/tmp.Xk3", "../../tmp/tmp.9Qa", False),
        ("../../_temp/17.env", "../../_temp/18.env", False),
        ("../../dev/fd/63", "../../dev/fd/62", False),
        ("../../etc/shop/live.env", "../../etc/shop/staging.env", True),
        ("template.env", "attempt.env", True),
        ("live.env", "../../tmp/tmp.9Qa", True),
    ],
)
def test_the_name_of_a_temporary_env_file_does_not_count(acme, before, now, is_hazard):
    ours, theirs = (msgspec.structs.replace(read_checkout(acme).origin, env_files=[file]) for file in (now, before))
    assert bool(env_files_changed("shop", ours, theirs)) == is_hazard


def test_another_env_file_than_the_running_release_had_is_questioned(acme):
    cluster = Cluster(acme)
    cluster.check(acme, env_files=[acme / "staging.env"])
    assert not cluster.said  # the running release recorded none
    cluster.responses["/v1/releases/shop"]["v1"] = origin_of(cluster.check_built("data")[1])
    cluster.check(acme, env_files=[acme / "staging.env"])
    assert not cluster.said
    assert "of staging.env, and would get those of .env" in cluster.check(acme)
    with pytest.raises(DeployFailed, match="nothing was deployed"):
        cluster.check(acme, yes=False)
