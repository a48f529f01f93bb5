"""Released functions that manor no longer calls still give their results."""

import os
from types import SimpleNamespace

import pytest

from manor.deployment import queries, state
from manor.deployment.execute import last_lines
from manor.kernel.files import closing_fd
from manor.model import reports
from manor.model.output_page import OutputLine, OutputPage
from manor.model.release import ReleaseBase
from tests.databases.test_survey import LOG_FILES, POSTGRES, fill

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def test_a_stored_release_is_fetched_as_a_whole_document():
    document = {"daemons": {"web": {"image": "web.1", "later": 1}}, "own": [2]}
    agent = SimpleNamespace(get=lambda *_: ReleaseBase(release=document, fingerprint_key="", machine=""))
    for fetch in (queries.fetch_release_file, state.fetch_metadata):
        assert fetch(agent, "shop", "v1") == document
        assert fetch(agent, "shop", None) == {}


def test_the_last_log_lines_are_those_of_the_failed_entries():
    def get(path, _into):
        return OutputPage(lines=[OutputLine(at=1, instance="site/job", text=path.rpartition("&")[2])], next="")

    role = {"nodes": ["a"], "failed_versions": {"v2": {"entries": ["migrate"]}}}
    assert (
        last_lines.last_log_lines(SimpleNamespace(get=get), "site", role, "v2") == "\n    a site/job: process=migrate"
    )


def test_cannot_start_takes_the_fields_of_an_instance():
    assert reports.cannot_start("broken", None)
    assert reports.cannot_start("waiting", 3)
    assert not reports.cannot_start("waiting", 2)


def test_the_released_searches_for_databases_give_their_own_types(tmp_path):
    from manor.backup import databases, logins, redis_stores, split_databases
    from manor.lithos.stores import contents

    fill(tmp_path / "pg", f"{POSTGRES} pg_wal/1", b"page")
    fill(tmp_path / "kv", LOG_FILES)
    servers = databases.find_servers(tmp_path)
    assert servers == {"pg": databases.POSTGRES} == split_databases.without_fragments(tmp_path, servers, [])
    assert (servers["pg"].marker, databases.MYSQL.ping) == ("pg_control", None)
    assert [logins.has_logins(server) for server in databases.SERVERS.values()] == [True, True, False]
    assert redis_stores.find_stores(tmp_path) == [redis_stores.Store(b"kv", True, b"appendonlydir")]
    with closing_fd(os.open(tmp_path, os.O_PATH)) as top:
        assert [path for path, _ in contents.search_contents(top, with_redis=False)] == ["./pg"]
