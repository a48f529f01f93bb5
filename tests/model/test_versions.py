"""The order of version names."""

import itertools

import pytest

from manor.model.versions import version_key


@pytest.mark.parametrize(
    "ascending",
    [
        "v1 v1.0 v1.9 v1.10 v2 v10 v20261225.9 v20261225.10",
        "v1.9.9 v2.0.0-alpha v2.0.0-alpha.1 v2.0.0-alpha.beta v2.0.0-beta.2 v2.0.0-beta.11 v2.0.0-RC.1 v2.0.0",
        "v2.0.dev3 v2.0a1 v2.0b2 v2.0rc1.dev1 v2.0rc1 v2.0 v2.0.post1 v2.0.1-SNAPSHOT v2.0.1",
        "v2-rc.1 v2-rc.1-3-gfff0000 v2-rc.2 v2 v2-dirty v2-9-gfff0000 v2-10-g0123456 v2-10-g0123456-dirty v2.1",
        "v1.1.1 v1.1.1+build.9 v1.1.1+build.10 v1.1.1a v1.1.1b v1.1.1-hotfix v1.1.1-2 v1.1.2",
    ],
)
def test_order(ascending):
    for lower, higher in itertools.pairwise(ascending.split()):
        assert version_key(lower) < version_key(higher), (lower, higher)
