"""A compiled project becomes a release without the detour through its generated files."""

import pytest

from manor.config.errors import ConfigError
from manor.deploy.deployment.assemble.from_images import read_declaration
from tests.deploy.compose.test_compiler import Compiled
from tests.deploy.compose.unbuilt_release import unbuilt_release

SCALARS = """
services:
  web:
    image: x
    mem_reservation: 1g
    deploy: {resources: {reservations: {cpus: 0.25}}, update_config: {delay: 1500ms}}
    x-manor: {before-deploy: migrate, autoscale: {min: 1, max: 2, metric: up, target: 0.00001}}
x-manor: {update: {watch: auto, watch-for: 5m}}
"""


def test_options_are_stored_as_the_generated_file_spells_them(tmp_path):
    (tmp_path / "shown.yaml").write_text(Compiled(tmp_path, SCALARS).files["release.yaml"])
    stored = unbuilt_release(tmp_path, SCALARS).metadata
    assert stored["role"] == read_declaration(tmp_path / "shown.yaml")
    assert stored["update_watch"] == {"action": "auto", "seconds": 300}


def test_an_invalid_query_is_reported_in_the_compose_file(tmp_path):
    with pytest.raises(ConfigError, match=r"compose.yaml:7:39: invalid PromQL"):
        unbuilt_release(tmp_path, SCALARS.replace("metric: up", "metric: 'sum('"))
