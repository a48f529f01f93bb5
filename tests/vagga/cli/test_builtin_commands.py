"""Shell completion, `_doctor`, `_new`, `--shell-on-failure`, and one project used from two PID namespaces."""

from __future__ import annotations

import os
import select
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.vagga.projects import VAGGA, ProjectFolder
from tests.waiting import wait_until

PACKAGING = Path(__file__).resolve().parents[3] / "packaging"

Tiny = Callable[..., ProjectFolder]

pytestmark = pytest.mark.system


@pytest.mark.slow
def test_completion_knows_what_may_come_next(project: ProjectFolder) -> None:
    child = "!Command { container: one, run: [true], tags: [back] }"
    project.config(f"""\
        containers: {{ one: {{}}, two: {{}} }}
        commands:
          run: !Command {{ container: one, run: [true], aliases: [start] }}
          _hidden: !Command {{ container: one, run: [true] }}
          all: !Supervise {{ children: {{ web: {child} }} }}
    """)

    def after(*words: str) -> list[str]:
        return project.out("_compgen", *words).split()

    assert after("--", "") == ["all", "run", "start"] and after("--", "r") == ["run"]
    assert "_hidden" in after("--", "_") and "_build" in after("--", "_b")
    assert "--no-build" in after("--", "--no") and after("-m", "run", "--", "") == ["all", "start"]
    assert after("_build", "--", "") == ["one", "two"] and after("_build", "one", "--", "") == ["two"]
    assert "--force" in after("_build", "--", "--") and after("_run", "one", "--", "") == []
    assert after("all", "--only", "--", "") == ["back", "web"]
    completed = 'source "$0"; COMP_WORDS=(vagga all --only b); COMP_CWORD=3; _vagga; echo "${COMPREPLY[@]}"'
    shell = subprocess.run(
        ["bash", "--norc", "-c", completed, PACKAGING / "root/usr/share/bash-completion/completions/vagga"],
        cwd=project.root, env={**project.environment(), "PATH": f"{VAGGA.parent}:/usr/bin:/bin"}, capture_output=True,
    )  # fmt: skip
    assert shell.stdout == b"back\n"
    project.config("nonsense: [")
    assert after("--", "") == []


@pytest.mark.parametrize(
    ("missing", "package"),
    [
        ("/usr/bin/bwrap", "`bubblewrap`"),
        ("/usr/bin/mmdebstrap", "`mmdebstrap`"),
        ("/usr/bin/skopeo", "`skopeo`"),
        ("/usr/bin/git", "`git`"),
        ("/usr/share/keyrings", "`debian-archive-keyring`"),
    ],
)
def test_the_doctor_names_what_is_missing(project: ProjectFolder, missing: str, package: str) -> None:
    """Covered for this call only, by something that cannot be run."""
    cover = project.home / "cover"
    cover.mkdir() if Path(missing).is_dir() else cover.touch(0o600)
    script = f'mount --bind {cover} {missing}; exec "$@"'
    words = ["unshare", "--mount", "sh", "-c", script, "sh", *project.words("_doctor")]
    result = subprocess.run(words, cwd=project.root, env=project.environment(), capture_output=True, check=False)
    [line] = [line for line in result.stdout.decode().splitlines() if package in line and line.startswith("MISSING")]
    assert result.returncode == 121 and "install the package" in line


def test_the_doctor_is_content_here(project: ProjectFolder) -> None:
    told = project.out("_doctor")
    assert "MISSING" not in told and "a container" in told
    assert os.listdir(project.root) == []


@pytest.mark.parametrize(
    ("files", "wanted"),
    [
        ({"manage.py": "", "requirements.txt": "Django\npsycopg2>=2\n"}, ["!BuildDeps [libpq-dev]", "manage.py test"]),
        ({"site.py": "app = Flask(__name__)"}, ["!Py3Install [flask]", "--app site"]),
        (
            {"package.json": '{"scripts": {"start": "node x.js", "all": "npm run start"}}'},
            ["!NpmDependencies", "node x.js"],
        ),
        ({"package.json": "{half"}, ["!NpmDependencies", 'run: "node"']),
        ({}, ["!Debian bookworm", "/bin/bash"]),
    ],
)
def test_a_new_file_fits_the_project(project: ProjectFolder, files: dict[str, str], wanted: list[str]) -> None:
    for name, text in files.items():
        project.write(name, text)
    project.out("_new")
    text = (project.root / "vagga.yaml").read_text()
    assert all(piece in text for piece in wanted)
    assert project.run().returncode == 127 and project.out("_list")
    project.write("vagga.yaml", "{}")
    assert project.run("_new").returncode == 126 and (project.root / "vagga.yaml").read_text() == "{}"


def test_a_shell_opens_where_a_step_has_failed(tiny: Tiny) -> None:
    project = tiny(steps="- !Sh 'touch /left; exit 3'")
    outer, inner = os.openpty()
    process = subprocess.Popen(
        ["setsid", "--ctty", "--wait", *project.words("_build", "--shell-on-failure", "tiny")],
        cwd=project.root, env=project.environment(), stdin=inner, stdout=inner, stderr=inner,
    )  # fmt: skip
    seen = b""
    os.write(outer, b"echo the files: /le*\nexit\n")
    deadline = time.monotonic() + 120
    while process.poll() is None or select.select([outer], [], [], 0)[0]:
        assert time.monotonic() < deadline, seen
        if select.select([outer], [], [], 0.2)[0]:
            seen += os.read(outer, 4096)
    assert process.returncode == 121 and b"the files: /left" in seen
    os.close(inner)
    os.close(outer)
    assert b"the files" not in project.run("_build", "--shell-on-failure", "tiny").stderr


def test_another_pid_namespace_leaves_a_build_alone(tiny: Tiny) -> None:
    """It sees none of our processes, and all of our locks."""
    wait = "- !Sh 'touch /work/began; while [ ! -e /work/go ]; do sleep 0.05; done'"
    project = tiny(steps=wait, containers="other: { setup: [!Text { /other: x }] }")
    project.settings = "{}"  # `_clean --unused` looks at the cache, which is not for others to lose
    with project.start("_build", "tiny", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as build:
        wait_until((project.root / "began").exists)
        for part in (".roots", ".layers"):
            for path in (project.root / ".vagga" / part).glob(".tmp.*"):
                os.utime(path, (1, 1))  # old enough to be taken for a leftover
        for words in (("_build", "other"), ("_clean", "--old", "--unused")):
            elsewhere = ["unshare", "--pid", "--fork", "--mount-proc", *project.words(*words)]
            subprocess.run(elsewhere, cwd=project.root, env=project.environment(), check=True)
        project.write("go", "")
        assert build.wait(timeout=120) == 0


def test_the_doctor_knows_old_kernels_old_bubblewrap_and_apparmor(project):
    """Ubuntu's policy is imitated by its sysctl and a namespace in which creating another one fails."""
    bwrap = project.write("bwrap", "#!/bin/sh\necho --bind --size --perms\n", mode=0o755)
    script = f"""
        echo 0 > /proc/sys/user/max_mnt_namespaces; mount --bind {bwrap} /usr/bin/bwrap
        mount -t tmpfs x /proc/sys/kernel; echo 1 > /proc/sys/kernel/apparmor_restrict_unprivileged_userns
        exec setarch --uname-2.6 "$@"
    """
    project.before = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-ec", script, "sh"]
    output = project.run("_doctor").stdout.decode()
    assert "upgrade to 5.12 or newer" in output and "lacks --bind-fd, --ro-bind-fd" in output
    assert "user namespaces: AppArmor restricts" in output and "manor package --apparmor-profile" in output


def test_cleaning_a_compose_project_keeps_the_images_that_it_deploys(tiny: Tiny) -> None:
    project = tiny(containers="old: { setup: [!Text { /file: text }] }")
    deployed = (project.root / "vagga.yaml").read_text().partition("  old:")[0]
    project.out("_build", "tiny", "old")
    (project.root / "vagga.yaml").unlink()
    project.write(".vagga/.compose/shop/vagga.yaml", deployed)
    project.out("_clean", "--unused")
    assert [(project.root / ".vagga" / name).exists() for name in ("tiny", "old")] == [True, False]
