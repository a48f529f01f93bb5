"""A release records its databases' login variables, so that a change of them is noticed while the data stays."""

import pytest
from msgspec.structs import replace

from manor.config.findings import Severity
from manor.data.volume_operations.password_check import check_logins
from manor.deploy.client.connection import Connection
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.plan.login_changes import find_login_changes
from manor.deploy.deployment.plan.requests import Change
from manor.deploy.deployment.plan.steps import Wanted
from manor.deploy.deployment.session import Session
from manor.deploy.deployment.state import ProjectState
from tests.deploy.compose.unbuilt_release import release_with, with_databases

AGE = "-----BEGIN AGE ENCRYPTED FILE-----\\n{}\\n-----END AGE ENCRYPTED FILE-----\\n"


def ciphertext(value):
    return AGE.format(value).replace("\\n", "\n")


@pytest.fixture
def release(tmp_path):
    def build(password, *, in_file=False, volume="data", name="db", program="postgres", is_recorded=True):
        variable = "POSTGRES_PASSWORD_FILE" if in_file else "POSTGRES_PASSWORD"
        value = "/secret" if in_file else password
        (tmp_path / "compose.yaml").write_text(
            f"services: {{{name}: {{image: x, environment: {{PGDATA: /data, {variable}: {value}}}}}}}"
        )
        project = load_project(tmp_path, {}, Selection(name="shop"), Diagnostics())
        (tmp_path / "image/config").mkdir(parents=True, exist_ok=True)
        (tmp_path / "image/config/db.yaml").write_text(
            f"executable: /{program}\n"
            f'secret-environ: {{{variable}: "{AGE.format(value)}"}}\n'
            f"volumes:\n  /data: !Volume {{name: {volume}}}\n"
            f'  /secret: !SecretFile {{content: "{AGE.format(password)}"}}'
        )
        mounts = {"named_volumes": [volume], "volume_mounts": {"/data": {"volume": volume}}}
        document = {
            "daemons": {name: {"image": "i", "config": "/config/db.yaml", **mounts}},
            "encrypted": {f"of {text}": ciphertext(text) for text in (value, password)},
        }
        built = release_with(document, tmp_path / "image")
        return with_databases(project, built) if is_recorded else built.spec

    return build


def running(spec, **fields):
    return ProjectState(name="shop", version="v1", release=spec, volumes=frozenset({"data"}), **fields)


@pytest.mark.parametrize("new", [{}, {"in_file": True}, {"name": "renamed"}])
def test_another_password_for_the_same_data_is_found(release, new):
    state = running(release("one"))
    assert list(find_login_changes(state, release("two", **new))) == [("db", {"POSTGRES_PASSWORD": ciphertext("two")})]
    assert list(find_login_changes(state, release("one", **new))) == []
    assert list(find_login_changes(state, release("two", volume="fresh", **new))) == []


def test_a_service_counts_as_a_database_once_a_node_has_seen_one(release):
    state = running(release("one", program="wrapper", is_recorded=False))
    assert list(find_login_changes(state, release("two", program="wrapper"))) == []
    state = replace(state, databases={"db": "data"})
    assert [service for service, _ in find_login_changes(state, release("two", program="wrapper"))] == ["db"]
    assert list(find_login_changes(state, release("one", program="wrapper"))) == []


def test_a_database_that_is_not_running_is_a_hazard(release):
    changes = [Change(running(release("one")), Wanted(release=release("two")))]
    session = Session(Connection(None), display=None, cluster=object())
    [finding] = check_logins(session, changes, ChangeOptions())
    assert finding.severity is Severity.HAZARD
    hazard = finding.message
    assert "`db` change, but its database keeps its passwords, and is not running" in hazard
    assert list(check_logins(session, changes, ChangeOptions(allow_empty=["db"]))) == []
