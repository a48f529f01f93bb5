"""A name without a value under `environment`, which Docker would remove from the image's variables."""

import pytest

from manor.deploy.deployment.assemble.compose_checks import check_valueless_variables
from tests.deploy.compose.unbuilt_release import unbuilt_release


@pytest.mark.parametrize(
    ("environment", "is_reported"), [("{APP_DEBUG: }", True), ("{APP_DEBUG: ''}", False), ("{UNKNOWN: }", False)]
)
def test_a_value_of_the_image_that_stays_is_a_hazard(tmp_path, environment, is_reported):
    release = unbuilt_release(tmp_path, f"services: {{web: {{image: x, environment: {environment}}}}}")
    [(_, _, _, config)] = release.built(release.spec.daemons)
    config.environ["APP_DEBUG"] = "1"
    messages = [str(finding) for finding in check_valueless_variables(release.compose, release)]
    expected = "`APP_DEBUG` has no value here, so `web` gets the one of its image, unlike in Docker"
    assert [line.startswith("hazard: ") and expected in line for line in messages] == [True] * is_reported
