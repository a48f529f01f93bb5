"""A server is dumped and checked whatever its process is called."""

import json

import pytest

from manor.data.backup import isolated, methods, paused_copy, take
from tests.data.backup.test_dumps import POSTGRES, PSQL, Database
from tests.data.backup.test_methods import config, drill_result, node  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401

pytestmark = pytest.mark.system

WRAPPED = "program=$(command -v postgres); cp $program ${program%/*}/.wrapped; exec gosu app .wrapped"


def test_a_drill_starts_the_observed_server_and_not_its_sidecar(machine, node):  # noqa: F811
    machine.image("shop/v1", {"app": config("true", "true")})
    setup = {"image": "v1", "config": "/config/app.yaml", "volumes": ["data"]}
    for server in ("a", "b"):
        state = {"slots": {"a": {"version": "v1", "daemons": {"a": setup, "b": setup}}}, "databases": {server: "data"}}
        schedule = {"roles": {"shop": {"sandbox": "shop"}}, "state": {"shop": state}}
        node.schedule_file.write_text(json.dumps({"data": schedule}))
        assert isolated.standalone_service(node.target(KEY)).name.process == server


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_wrapped_postgres_is_dumped_and_its_drill_checks_it(machine, node, request, monkeypatch):  # noqa: F811
    def cannot_copy(*_):
        raise paused_copy.CannotCopy("method", "too busy")

    Database(machine, node, request, POSTGRES.format(options="").replace("exec gosu app postgres", WRAPPED), PSQL)
    monkeypatch.setattr(methods, "copy_server", cannot_copy)
    assert take.back_up(node, KEY).method == "dump"
    result = drill_result(node)
    assert not result.failed and " passed; " in result.text, result.text
