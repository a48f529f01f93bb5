"""`post_start` and `pre_stop`: what the compiler writes, and what `manor up` does."""

import pytest

from manor.config.errors import ConfigError
from tests.deploy.compose.test_compiler import directory  # noqa: F401
from tests.deploy.compose.test_local import manor, prepare  # noqa: F401
from tests.deploy.compose.test_process import compiled
from tests.vagga.conftest import own_network, users_project  # noqa: F401

# ruff: noqa: F811

COMPOSE = """
services:
  db:
    image: oci:image
    user: app
    command: busybox sleep 1000
    environment: {A: service, B: service}
    post_start:
      - command: sh -c 'sleep 0.5; busybox chown 0 /data/rows && echo $$(busybox id -u) $$PWD $$A $$B'
        user: root
        working_dir: /data
        environment: {B: hook}
    pre_stop: [{command: busybox id -u}]
  web:
    image: oci:image
    command: busybox sleep 1000
    depends_on: [db]
    post_start: [{command: "sh -c 'echo failing; exit 3'"}, {command: busybox echo skipped}]
"""


def test_a_hooks_variables_are_encrypted(directory):
    (directory / ".env").write_text("PASSWORD=hunter2")
    hooks = "post_start: [{command: 'login -p ${PASSWORD}', user: 0, environment: [PASSWORD, UNSET]}]"
    result = compiled(directory, hooks, encrypt=lambda _, value: value.hex())
    config = result.config("app")
    (hook,) = config.post_start
    revealed = {f"<secret:{name}>": bytes.fromhex(text).decode()[:-1] for name, text in config.secret_arguments.items()}
    assert (hook.exec[:2], hook.user) == (("login", "-p"), "0")
    assert [revealed[word] for word in (hook.exec[2], *hook.environ)] == ["hunter2", "PASSWORD=hunter2"]


@pytest.mark.parametrize(
    ("hook", "message"), [("user: root", "needs a `command`"), ("command: x, working_dir: app", "is relative")]
)
def test_an_invalid_hook_is_reported_at_its_place(directory, hook, message):
    with pytest.raises(ConfigError, match=rf"compose.yaml:\d+:\d+: .*{message}"):
        compiled(directory, f"pre_stop: [{{{hook}}}]")


@pytest.mark.system
def test_up_runs_hooks_before_dependents_and_ends_when_one_fails(users_project, prepare):
    done = manor(prepare(users_project, COMPOSE), "up")
    assert done.stdout.splitlines() == ["db  | 0 /data service hook", "web | failing", "db  | 999"], done.stderr
    assert done.returncode == 1 and "web: post_start hook `sh` exited with status 3" in done.stderr
