"""read_state.sh and its reader, on a temporary directory in place of a node's /etc."""

import subprocess
from types import SimpleNamespace

import pytest

from manor.deploy.provision.key_files import generate_identity
from manor.deploy.provision.ssh_nodes import read_node_state
from manor.host.lithos_files.sandbox import DEFAULT_SANDBOX_KEY

KEY = generate_identity()


@pytest.fixture
def read(tmp_path):
    """`read(files)` returns the state of a node with these files, and the number of trips that it took."""

    def read(files):
        for path, text in files.items():
            (file := tmp_path / path.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        outputs = []

        def run(script, *words, timeout_s):
            script = script.replace('"$1" "$(base64', f'"${{1#{tmp_path}}}" "$(base64')
            words = [word.replace("/etc/", f"{tmp_path}/etc/") for word in (script, "sh", *words)]
            outputs.append(subprocess.check_output(["sh", "-euc", *words], text=True, timeout=timeout_s))
            return outputs[-1]

        return read_node_state(SimpleNamespace(run=run)), len(outputs)

    return read


@pytest.mark.parametrize(
    ("sandbox", "paths", "trips"),
    [
        (f"secrets-private-key: {DEFAULT_SANDBOX_KEY}", [DEFAULT_SANDBOX_KEY], 1),
        ("secrets_private_key:\n  '/etc/my keys/shop'\n", ["/etc/my keys/shop"], 2),
        (f"# secrets-private-key: {DEFAULT_SANDBOX_KEY}", [], 1),
    ],
)
def test_the_key_files_that_sandboxes_name_are_read(read, sandbox, paths, trips):
    files = {"/etc/lithos/sandboxes/shop.yaml": sandbox, DEFAULT_SANDBOX_KEY: KEY, "/etc/my keys/shop": KEY}
    state, taken = read(files)
    assert (state.secret_keys, taken) == (dict.fromkeys(paths, (KEY,)), trips)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [("roles_from_releases: false", False), ("# roles-from-releases: true", True), ("a: roles-from-releases", True)],
)
def test_roles_are_fixed_unless_the_settings_have_the_option(read, settings, expected):
    assert read({"/etc/verwalter/verwalter.yaml": settings})[0].has_fixed_roles is expected
