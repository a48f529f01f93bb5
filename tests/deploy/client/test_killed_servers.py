"""A command names the servers that were killed while it ran, once."""

import contextlib
from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.runner import Command
from manor.config.errors import ManorError
from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.deploy.client.killed_servers import warn_of_kill, warning_of_kills
from manor.model.volumes.unsaved import KilledServer


@pytest.mark.parametrize("fails", [False, True])
def test_only_new_kills_are_named_and_nested_steps_do_not_repeat_them(fails):
    killed = [{"id": "earlier", "instance": "blog/cache-a.0", "volume": "data", "grace_s": 10}]

    def get(_path, into):
        return msgspec.convert({"n1": {"report": {"id": "", "hostname": "", "at": 0, "killed_servers": killed}}}, into)

    said = []
    agent = SimpleNamespace(get=get)
    changes.clear()
    with (
        contextlib.suppress(ManorError),
        warning_of_kills(Connection(agent), said.append),
        warning_of_kills(Connection(agent), said.append),
    ):
        killed.append({"id": f"now-{fails}", "instance": "shop/cache-a.0", "volume": "data", "grace_s": 10})
        if fails:
            raise ManorError("it has failed")
    (warning,) = said
    assert warning.startswith("warning: shop/cache.0 on n1 was killed") and "stop_grace_period" in warning
    assert changes.unchanged() != changes.NONE_MADE


@pytest.mark.parametrize("replaces_data", [False, True])
def test_a_command_fails_after_a_kill_unless_it_has_replaced_that_data(replaces_data, capsys):
    def run(_context):
        server = KilledServer(id=f"replaced-{replaces_data}", instance="shop/cache-a.0", volume="data", grace_s=10)
        warn_of_kill("n1", server, print)
        if replaces_data:
            changes.made("shop/data", "the data is in place")

    assert Command("stop", "Stop it.", run)([]) == (0 if replaces_data else 1)
    assert ("writes to shop/data were lost" in capsys.readouterr().err) != replaces_data
