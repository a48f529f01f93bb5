"""A store that was archived, copied or given to another user yields the same images, or builds them again."""

import subprocess

import pytest

from manor.deploy.deployment.assemble.build_images import build_role_images
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.release import DeployFailed
from tests.vagga.projects import BUSY_PROGRAMS, copy_programs

pytestmark = pytest.mark.system

CONFIG = """
containers:
  app:
    environ: {PATH: /bin}
    setup:
    - !Copy {source: /work/base, path: /}
    - !Sh mkdir /app /old && chown 1000:1000 /app && chmod 1777 /app && touch /old/file
    - !Sh rm -r /old && mkdir /old && cat /proc/sys/kernel/random/uuid > /built
"""
LOOK = "stat -c '%u %a' /app; ls /old; cat /built"
REPLACE = "rm -r .vagga && mv copy/.vagga ."


@pytest.mark.parametrize(
    ("change", "is_rebuilt"),
    [
        ("chown -R --reference=vagga.yaml .vagga", True),
        ("rm .vagga/.verified && chown -R --reference=vagga.yaml .vagga", True),
        (f"tar c .vagga | tar x -C copy && {REPLACE}", True),
        (f"tar c --xattrs .vagga | tar x --xattrs --no-same-permissions -C copy && {REPLACE}", True),
        (f"cp -a .vagga copy && {REPLACE}", False),
        ("rm .vagga/.verified", False),
    ],
)
def test_images_are_built_again_if_their_files_have_changed(users_project, change, is_rebuilt):
    project = users_project
    copy_programs(project.root / "base", [*{*BUSY_PROGRAMS, "chown", "chmod", "stat", "touch", "mkdir", "rm", "ls"}])
    project.config(CONFIG)
    mode, first = project.out("_run", "app", "sh", "-c", LOOK).splitlines()
    assert mode == "1000 1777"
    kept = project.write(".vagga/.volumes/data/file", "kept")

    subprocess.run(f"mkdir copy && {change}", shell=True, cwd=project.root, check=True, umask=0o022)
    mode, second = project.out("_run", "app", "sh", "-c", LOOK).splitlines()
    assert (mode, second != first) == ("1000 1777", is_rebuilt)
    assert kept.read_text() == "kept"
    assert project.out("_run", "app", "cat", "/built").strip() == second


def test_a_copy_is_not_deployed_without_a_build(tiny):
    project = tiny()
    project.out("_build", "tiny")
    options = DeployOptions(no_build=True)
    build_role_images(options, project.root, {}, None)
    subprocess.run(f"mkdir copy && cp -a .vagga copy && {REPLACE}", shell=True, cwd=project.root, check=True)
    with pytest.raises(DeployFailed, match="is a copy"):
        build_role_images(options, project.root, {}, None)
    project.out("_build", "tiny")
    build_role_images(options, project.root, {}, None)
