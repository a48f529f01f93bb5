"""The top-level `x-manor.update`."""

import pytest

from manor.config.errors import ConfigError
from manor.image_delivery.releases import check_metadata
from tests.deploy.compose.test_compiler import Compiled

SERVICES = "services: {web: {image: 'web:1', deploy: {replicas: 4}, x-manor: {before-deploy: migrate}}}\n"


def test_canaries_follow_the_migrations_and_the_watch_stays_out_of_the_role(tmp_path):
    options = "{watch: off, watch-for: 2m, max-wait: 1m, steps: [{share: 25%, hold: 30s}, {share: 50%, hold: manual}]}"
    compiled = Compiled(tmp_path, f"{SERVICES}x-manor: {{update: {options}}}")
    release = check_metadata(compiled.files["release.yaml"].encode(), "release.yaml")
    assert release["update_watch"] == {"action": "off", "seconds": 120}
    assert release["pause_max_wait"] == 60
    steps = [{"run": "web-before-deploy"}, {"share": "25%", "hold": "30s"}, {"share": "50%", "hold": "manual"}]
    assert release["role"]["update"] == {"steps": steps, "up-timeout": 120}
    assert "update_watch" not in Compiled(tmp_path, SERVICES).native.spec.document, "an upgrade makes no new release"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{domains: [a.test]}", "move it into a service"),
        ("{update: 7}", "not a mapping"),
        ("{update: {wacth: off}}", "unknown key `wacth`.*watch"),
        ("{update: {watch: [never]}}", "invalid `watch`"),
        ("{update: {watch-for: 2h}}", "from `10s` to `1h`"),
        ("{update: {max-wait: 1h}}", "from `0s` to `5m`"),
        ("{update: {steps: [10%]}}", "not a list of steps"),
        ("{update: {steps: [{hold: 1m}]}}", "percentage above 0%"),
        ("{update: {steps: [{share: 50%}, {share: 10%}]}}", "percentage above 50%"),
        ("{update: {steps: [{share: 50%, hold: long}]}}", "invalid `hold`"),
    ],
)
def test_mistakes(tmp_path, text, message):
    with pytest.raises(ConfigError, match=rf"compose.yaml:2:\d+: .*{message}"):
        Compiled(tmp_path, f"{SERVICES}x-manor: {text}")
