"""`replicated` and `size` in a volume's `x-manor`."""

import pytest

from manor.config.errors import ConfigError
from tests.deploy.compose.test_compiler import Compiled


def role_with(directory, options, mode="replicated"):
    service = f"{{image: 'redis:7', volumes: ['data:/data'], deploy: {{mode: {mode}}}}}"
    volumes = f"  unused: {{x-manor: {{replicated: true}}}}\n  data:\n    name: rows\n    x-manor: {{{options}}}\n"
    return Compiled(directory, f"services:\n  db: {service}\nvolumes:\n{volumes}").role


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("replicated: true", {"rows": {"replicated": True}}),
        ("replicated: '${UNSET:-false}'", {"rows": {"replicated": False}}),
        ("replicated: true, size: 1.5GB, backup: false", {"rows": {"replicated": True, "size": 3 << 29}}),
        ("backup: false", None),
    ],
)
def test_they_reach_the_role(tmp_path, options, expected):
    assert role_with(tmp_path, options).get("volumes") == expected


@pytest.mark.parametrize(
    ("options", "mode", "message"),
    [
        ("replicated: 3", "replicated", "true"),
        ("replicate: true", "replicated", "unknown key `replicate`"),
        ("size: 1g", "replicated", "add `replicated: true`"),
        ("replicated: true, size: 20", "replicated", "128m to 64t"),
        ("replicated: true, size: big", "replicated", "is not a size"),
        ("replicated: true", "global", "remove `mode: global`"),
    ],
)
def test_a_mistake_has_its_line(tmp_path, options, mode, message):
    with pytest.raises(ConfigError, match=rf"compose.yaml:7:\d+: .*{message}"):
        role_with(tmp_path, options, mode)
