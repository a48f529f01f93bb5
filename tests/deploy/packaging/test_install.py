"""The committed source, installed as a user would install it."""

import subprocess

import pytest

from manor.deploy.packaging.sources import SHARE

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.install, pytest.mark.alone("demo")]


@pytest.mark.timeout(3600)
def test_a_git_url_and_a_wheel_give_one_package_which_passes_the_demo():
    subprocess.run([SHARE / "scripts/check-install", "git", "wheel"], check=True)
