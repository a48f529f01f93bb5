"""Which architecture a project is built for."""

import pytest

from manor.deployment.architectures import choose_architecture

MIXED = {"a": "amd64", "b": "arm64", "c": "arm64"}
ON_AMD64 = {"daemons": {"web": {"architecture": "amd64"}}}


@pytest.mark.parametrize(
    ("nodes", "running", "used", "expected"),
    [
        ({"a": "amd64"}, {"daemons": {"web": {}}}, ["a"], None),
        (MIXED, {}, [], "arm64"),
        (MIXED, {"daemons": {"web": {}}}, ["a"], "amd64"),
        (MIXED, ON_AMD64, [], "amd64"),
        ({"a": "amd64"}, ON_AMD64, [], "amd64"),
        ({"b": "arm64"}, ON_AMD64, [], None),
    ],
)
def test_a_project_stays_where_it_runs_or_takes_the_majority(nodes, running, used, expected):
    assert choose_architecture(nodes, running, used) == expected
