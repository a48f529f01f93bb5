"""Settings and options of steps that choose where packages come from, and what a build or command is given."""

import zipfile
from types import SimpleNamespace

import pytest

from manor.config.dialect import VAGGA
from manor.config.loader import load
from manor.vagga.settings import Settings
from manor.vagga.steps.bases import Debian
from manor.vagga.steps.dockerfile import Dockerfile


def settings(text):
    return load(text.encode(), "settings.yaml", Settings, VAGGA).value


def test_security_updates_come_from_their_own_mirror():
    guest = SimpleNamespace(settings=settings("debian-security-mirror: http://mirror.test/security"))
    sources = Debian(codename="bookworm")._sources(guest, "http://mirror.test/debian")
    assert sources[-1] == "deb http://mirror.test/security bookworm-security main"


@pytest.mark.parametrize(("text", "given"), [("{}", {}), ("forward-ssh-agent: true", {"default": "/run/agent"})])
def test_a_dockerfile_gets_the_ssh_agent_only_if_it_is_forwarded(text, given, monkeypatch):
    monkeypatch.setenv("SSH_AUTH_SOCK", "/run/agent")
    assert Dockerfile()._ssh_paths(settings(text), SimpleNamespace(uses_ssh=True)) == given


@pytest.mark.system
def test_a_command_gets_the_variables_that_match_a_pattern(tiny):
    project = tiny(rest="commands: { show: !Command { container: tiny, run: 'echo ${APP_MODE-no} ${OTHER-no}' } }")
    project.settings = project.settings[:-1] + ", propagate-environ: ['APP_*']}"
    assert project.out("show", environ={"APP_MODE": "test", "OTHER": "yes"}) == "test no\n"


def publish(index, name, version):
    """Add an empty wheel to a directory that serves as a package index."""
    (index / name).mkdir(parents=True, exist_ok=True)
    file, info = f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    with zipfile.ZipFile(index / name / file, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    with (index / name / "index.html").open("a") as listing:
        listing.write(f'<a href="{file}">{file}</a>\n')


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_indexes_pre_releases_extras_and_an_own_interpreter(project):
    for index, name, version in (("main", "lib", "1"), ("main", "lib", "2b1"), ("other", "addon", "1")):
        publish(project.root / index, name, version)
    metadata = "name = 'app'\nversion = '1'\ndependencies = ['lib']\noptional-dependencies = { more = ['addon'] }"
    project.write("pyproject.toml", f"[project]\n{metadata}\n")
    project.config("""\
        containers:
          c:
            setup:
            - !Debian bookworm
            - !Install [python3, python3-venv]
            - !Sh python3 -m venv --without-pip /opt/own
            - !PipConfig
              index-urls: [/work/main, /work/other]
              allow-pre-releases: true
              python-exe: /opt/own/bin/python
            - !Py3Requirements { file: pyproject.toml, extras: [more] }
    """)
    project.out("_build", "c")
    installed = project.image("c").glob("opt/own/lib/*/site-packages/*.dist-info")
    assert sorted(path.stem for path in installed) == ["addon-1", "lib-2b1"]


@pytest.mark.system
def test_an_own_npm_needs_no_package_manager(tiny):
    steps = """\
    - !Text { /bin/my-npm: "#!/bin/sh\\necho $@ >> /called" }
    - !Sh chmod +x /bin/my-npm
    - !NpmConfig { npm-exe: /bin/my-npm, install-node: false }
    - !NpmInstall [left-pad]
    """
    project = tiny(steps=steps)
    project.out("_build", "tiny")
    assert {"install", "left-pad"} <= set((project.image("tiny") / "called").read_text().split())
