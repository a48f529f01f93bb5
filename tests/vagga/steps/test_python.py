"""Python steps with the real uv, pip and Poetry: local packages, constraints, lock files and private repositories."""

import os
import subprocess

import pytest

from tests.vagga.git_remote import private_repository
from tests.vagga.projects import VAGGA, own_project

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

UV = VAGGA.with_name("uv")
SETUP = "from setuptools import setup; setup(name='{}', version='1')"
PYPROJECT = """\
[project]
name = "app"
version = "1"
requires-python = ">=3.11"
dependencies = ["six{}", "mylib"]
[dependency-groups]
dev = ["idna==3.7"]
[tool.uv.sources]
mylib = {{ path = "lib" }}
[tool.poetry.dependencies]
mylib = {{ path = "lib" }}
"""


@pytest.fixture(scope="module")
def python():
    with own_project() as project:
        yield project


def installed(project, steps, **environ):
    project.config(f"""\
        containers:
          base: {{ setup: [!Debian bookworm, !Install [python3, git, ca-certificates]] }}
          c: {{ setup: [!Container base, {steps}] }}
    """)
    result = project.run("_build", "c", environ=environ)
    assert result.returncode == 0 and b"vagga: warning" not in result.stderr, result.stderr.decode()
    return (project.image("c").parent / "pip3-freeze.txt").read_text().split()


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_constraints_local_and_private_packages(python, tmp_path, installer):
    url, user = private_repository(tmp_path, {"setup.py": SETUP.format("private"), "private.py": ""})
    python.write("pkgs/lib/setup.py", SETUP.format("mylib"))
    python.write("pkgs/lib/build/lib/deleted.py", "")
    python.write("constraints.txt", "six==1.15.0\nidna==3.7\n")
    text = f"-c constraints.txt\r\nsix\r\npkgs/lib\r\nprivate @ git+{url}\r\n"
    (python.root / "requirements.txt").write_text(text, encoding="utf-16")
    steps = f"!PipConfig {{ installer: {installer} }}, !Py3Requirements requirements.txt"
    for code in ("V = 1", "V = 2") if installer == "uv" else ("V = 3",):  # uv caches the wheels that it builds
        python.write("pkgs/lib/mylib.py", code)
        assert installed(python, steps, **user) == ["mylib==1", "private==1", "six==1.15.0"]
        site = python.image("c") / "usr/local/lib/python3.11/dist-packages"
        assert (site / "mylib.py").read_text() == code and not (site / "deleted.py").exists()
    assert sorted(os.listdir(python.root / "pkgs/lib")) == ["build", "mylib.py", "setup.py"]


@pytest.mark.parametrize(
    ("name", "lock"),
    [
        ("uv", "lock"),
        ("pylock", "pip compile -q pyproject.toml --group dev --python-version 3.11 -o pylock.toml"),
        ("poetry", "tool run poetry@2.2.1 lock"),
        ("unlocked", None),
    ],
    ids=["uv", "pylock", "poetry", "unlocked"],
)
def test_a_pyproject_is_installed_by_its_lock_file(python, name, lock):
    python.write(
        f"{name}/lib/pyproject.toml",
        '[project]\nname = "mylib"\nversion = "1"\n[build-system]\nrequires = ["setuptools"]\n',
    )
    for wanted in ("==1.15.0", ">=1.15") if lock else ("==1.15.0",):  # locking again keeps the older version
        python.write(f"{name}/pyproject.toml", PYPROJECT.format(wanted))
        if lock:
            subprocess.run([UV, *lock.split()], cwd=python.root / name, check=True)
    assert installed(python, f"!Py3Requirements {name}/pyproject.toml") == ["idna==3.7", "mylib==1", "six==1.15.0"]
    if name in ("uv", "poetry"):
        step = f"!Py3Requirements {{ file: {name}/{name}.lock, dev: false, editable: false }}"
        assert installed(python, step) == ["mylib==1", "six==1.15.0"]
        python.write(f"{name}/pyproject.toml", PYPROJECT.format(">=1.16"))
        stale = python.run("_build", "c")
        assert stale.returncode == 121 and f"`{name} lock`" in stale.stderr.decode()


def test_on_alpine_uv_brings_its_libraries_and_packages_have_alpines_names(python):
    """The stand-in for Alpine is Debian with a recording `apk` and without a library that uv needs."""
    installed(python, "!Py3Install [six==1.15.0]")
    python.write("native/setup.py", f"assert 'build-base' in open('/apk.log').read()\n{SETUP.format('native')}")
    python.config("""\
        containers:
          base: { setup: [!Debian bookworm, !Install [python3, git, ca-certificates]] }
          c:
            setup:
            - !Build { container: base, path: / }
            - !Text { /etc/os-release: ID=alpine, /bin/apk: "#!/bin/sh\\necho $@ >> /apk.log" }
            - !Sh chmod +x /bin/apk; rm /lib/*/libgcc_s.so.1
            - !Py3Install [./native, six==1.16.0]
    """)
    assert python.out("_run", "c", "python3", "-c", "import six; print(six.__version__)") == "1.16.0\n"
    assert (
        (python.image("c") / "apk.log").read_text().endswith("del --no-progress build-base linux-headers python3-dev\n")
    )
