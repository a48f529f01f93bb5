"""Every locked dependency has a wheel for every supported target."""

import pytest

from manor.deploy.packaging.deb import runtime_requirements, unpack_wheels
from manor.deploy.packaging.sources import SHARE
from manor.deploy.packaging.targets import MACHINES, SYSTEMS, Target


@pytest.mark.parametrize("architecture", MACHINES)
@pytest.mark.parametrize("python", SYSTEMS.values())
def test_the_wheels_are_for_the_target(architecture, python, tmp_path):
    unpack_wheels(
        runtime_requirements((SHARE / "requirements.lock").read_text()), Target(architecture, python), tmp_path
    )
    tags = {path.suffixes[-2] for path in tmp_path.rglob("*.cpython-*.so")}
    assert tags == {f".cpython-{python.replace('.', '')}-{MACHINES[architecture]}-linux-gnu"}
