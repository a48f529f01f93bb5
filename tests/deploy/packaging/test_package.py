"""The node package and the Python distributions: archive format, version, dependencies and lintian."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from manor.deploy.packaging import archive, deb, sources, targets
from manor.deploy.packaging.archive import File
from tests.portable.client import bare_environment

UV = Path(sys.executable).with_name("uv")


def output(*command, **options):
    return subprocess.check_output(command, text=True, **options).strip()


@pytest.mark.system
def test_dpkg_reads_all_layers(tmp_path):
    long_name = "usr/lib/" + "é" * 100
    first = archive.pack_layer({long_name: File(b"x" * 513)})
    second = archive.pack_layer({"usr/bin/a": File(b"a", 0o755), "usr/bin/b": File(link="a")}, first.directories)
    (tmp_path / "a.deb").write_bytes(archive.pack_deb({"control": File(b"Package: a\n")}, [first, second]))
    listed = output("dpkg-deb", "--vextract", tmp_path / "a.deb", tmp_path / "root").splitlines()
    assert len(listed) == len(set(listed)) == 7
    assert (tmp_path / "root" / long_name).read_bytes() == b"x" * 513
    assert (tmp_path / "root/usr/bin/b").stat().st_mode & 0o777 == 0o755
    output("md5sum", "--check", input=first.md5sums + second.md5sums, cwd=tmp_path / "root")


def test_the_version_depends_on_content_and_commit_only(tmp_path, monkeypatch):
    def version_after(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        return sources.package_version()

    monkeypatch.setattr(sources, "PACKAGE", tmp_path)
    monkeypatch.setattr(sources, "SHARE", tmp_path / "share")
    version_after("a.py", "1")
    first = version_after("share/commit-time", "86400\n")
    assert re.search(r"\+git19700102000000\.[0-9a-f]{8}$", first)
    os.utime(tmp_path / "a.py", (0, 0))
    for name in ("container/manor-init", "__pycache__/a.pyc", "share/examples/a/secrets/b", "share/examples/.vagga/c"):
        assert version_after(name, "generated") == first
    assert len({first, version_after("a.py", "2"), version_after("share/requirements.lock", "b==1")}) == 3


def test_nodes_get_all_runtime_dependencies_and_no_development_tools():
    text = deb.runtime_requirements((sources.SHARE / "requirements.lock").read_text())
    names = set(re.findall(r"(?m)^([\w-]+)==", text))
    declared = tomllib.loads((sources.SHARE / "pyproject.toml").read_text())["project"]["dependencies"]
    assert names >= {re.match(r"[\w-]+", line)[0] for line in declared} | {"cffi", "pycparser"}
    assert re.search(r"(?m)^lupa==[^;\n]+$", text), "a node needs it with any Python"
    assert not names & {"pytest", "pluggy", "sphinx", "ziglang"}


@pytest.mark.parametrize(("machine", "target"), [("x86_64", "amd64"), ("x86_64", "arm64"), ("aarch64", "amd64")])
def test_a_missing_compiler_is_reported_with_the_remedy(monkeypatch, tmp_path, machine, target):
    monkeypatch.setattr("platform.machine", lambda: machine)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(targets, "find_spec", lambda name: None)
    with pytest.raises(targets.BuildFailed, match=f"a C23 compiler for {target}; .*`pip install ziglang`"):
        targets.compile_init(target, tmp_path / "init")


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.example
@pytest.mark.timeout(1200)
def test_an_installed_sdist_builds_the_same_package_which_passes_lintian(tmp_path):
    output(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", tmp_path, cwd=sources.SHARE)
    output(UV, "venv", "-q", f"--python={sys.executable}", cwd=tmp_path)
    locked = f"--constraint={sources.SHARE}/requirements.lock"
    output(UV, "pip", "install", "-q", "--python=.venv", locked, *tmp_path.glob("*.tar.gz"), cwd=tmp_path)

    (metadata,) = tmp_path.glob(".venv/lib/*/site-packages/manor-*.dist-info/WHEEL")
    assert "Tag: py3-none-any" in metadata.read_text()
    inits = tmp_path.glob(".venv/lib/*/site-packages/manor/host/container/*/manor-init")
    assert {init.parent.name: init.read_bytes()[18] for init in inits} == {"x86_64": 62, "aarch64": 183}  # e_machine

    output(".venv/bin/manor", "demo", "--copy-example", "site", cwd=tmp_path)
    assert os.access(tmp_path / "site/make-secrets", os.X_OK)
    options = ["--system=debian-12", f"--architecture={targets.local_architecture()}", f"--output={tmp_path}"]
    package = output(".venv/bin/manor", "package", *options, cwd=tmp_path, env=bare_environment(tmp_path / "client"))
    assert output("dpkg-deb", "--field", package, "Version") == sources.package_version()
    listing = output("dpkg-deb", "--contents", package)
    for name in ("manor/http/pages/index.html", "container/manor-init", "man1/manor-setup.1.gz", "lithos.service"):
        assert name in listing
    lintian = subprocess.run(["lintian", "--fail-on=error", package], capture_output=True, text=True)
    assert lintian.returncode == 0, lintian.stdout + lintian.stderr


def test_restarts_of_verwalter_cannot_exhaust_the_units_that_it_starts():
    units = Path(__file__).parents[3] / "packaging/root/lib/systemd/system"
    wanted = re.findall(r"manor-\w+\.(?:service|timer)", (units / "verwalter.service").read_text())
    assert "manor-sync.timer" in wanted
    assert [name for name in wanted if "StartLimitIntervalSec=0" not in (units / name).read_text()] == []
