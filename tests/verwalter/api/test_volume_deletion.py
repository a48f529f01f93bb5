"""A token deletes only its own projects' forgotten volumes, and only with that right."""

import asyncio
from types import SimpleNamespace

import pytest

from manor.config.errors import ManorError
from manor.http.errors import HttpProblem
from manor.kernel.files import write_whole
from manor.model.ingress.maintenance import PAGE_BYTES_MAX
from manor.model.responses import LastBackup
from manor.trust.keys import generate_key
from manor.trust.tokens import DELETE_VOLUMES, Identity, make_token
from manor.verwalter.api.volume_deletion import LastBackups, VolumeDeletion
from tests.verwalter.cluster import Cluster, with_sandbox
from tests.waiting import wait_until

TOKENS = {
    "own": ("deployer", ("si*", DELETE_VOLUMES)),
    "other": ("deployer", ("blog", DELETE_VOLUMES)),
    "plain": ("deployer", ("site", "*-volumes")),
    "operator": ("operator", ("site", DELETE_VOLUMES)),
    "unlimited": ("deployer", ()),
    "admin": ("admin", ()),
}


@pytest.mark.system
@pytest.mark.slow
def test_a_volume_is_deleted_through_another_node(tmp_path):
    tokens = {name: make_token(name, role, roles_allowed=allowed) for name, (role, allowed) in TOKENS.items()}
    write_whole(tmp_path / "tokens.yaml", "".join(entry for _, entry in tokens.values()).encode(), mode=0o600)
    write_whole(tmp_path / "cluster.key", generate_key().encode(), mode=0o600)
    cluster, volumes = Cluster(tmp_path, ["alpha", "beta"]), tmp_path / "volumes"
    with_sandbox(cluster)
    with (tmp_path / "beta/lithos/sandboxes/site.yaml").open("a") as sandbox:
        sandbox.write(f"volumes-dir: {volumes}\n")
    for name in ("data", "kept"):
        (volumes / name).mkdir(parents=True)
        (volumes / name / "rows").touch()
    (volumes / "data/link").symlink_to(volumes / "kept")

    def post(token, path, **body):
        return cluster.ask("alpha", path, {"volume": "site/data"} | body, Authorization=f"Bearer {tokens[token][0]}")

    def act(token, action):
        return post(token, "action", role="_cluster", action=action, node="beta")

    def delete(token, query="", **body):
        return post(token, f"delete_volume?node=beta{query}", **body)[0]

    try:
        cluster.start()
        wait_until(lambda: (act("admin", "pin_volume")[1] or {}).get("ok"), "a pin that both nodes have stored")
        wait_until(lambda: delete("own", "&check=1") == 200)
        assert delete("own") == 409
        for token, right in (("other", "--project site"), ("plain", "--delete-volumes"), ("operator", "deployer")):
            status, refusal = act(token, "forget_volume")
            assert status == 403 and right in refusal["error"]
        assert {act("own", action)[0] for action in ("lock_volume", "promote_volume", "drain_node")} == {403}
        assert {token for token in tokens if act(token, "allow_domain")[0] != 403} == {"admin"}
        largest_page = "\x01" * PAGE_BYTES_MAX
        assert post("admin", "action", role="site", action="maintenance", on=False, page=largest_page)[0] == 200
        assert act("own", "forget_volume")[1]["ok"]
        assert {delete(token) for token in tokens.keys() - {"own"}} == {403}
        assert {delete("own", volume=key) for key in ("site", "site/..", "site/.labels", "site/a/../kept", 1)} == {400}
        assert (volumes / "data/rows").exists()
        wait_until(lambda: delete("own") == 200)
        assert list(volumes.rglob("rows")) == [volumes / "kept/rows"]
    finally:
        cluster.close()


def test_a_shared_sandbox_and_an_unpinned_volume_in_use_are_refused():
    slot = {"version": "v1", "daemons": {"db": {"image": "db.1", "config": "/c", "volumes": ["data"]}}}
    roles = {"site": {"sandbox": "site"}, "bank": {"sandbox": "site"}}
    schedule = SimpleNamespace(data={"roles": roles, "state": {"site": {"slots": {"a": slot}}}})
    deletion = VolumeDeletion(SimpleNamespace(transport=SimpleNamespace(stable=schedule)), None)
    request = SimpleNamespace(identity=Identity("ci", *TOKENS["own"]), query={}, json=lambda: {"volume": "site/data"})
    with pytest.raises(HttpProblem, match="--project bank"):
        deletion.scope(request)
    with pytest.raises(HttpProblem, match="used by site/db"):
        asyncio.run(deletion.delete(request))


def test_a_last_backup_outlasts_its_request_and_never_counts_for_a_later_attempt(monkeypatch):
    monkeypatch.setattr("manor.verwalter.api.volume_deletion._RESPOND_WITHIN_S", 0.01)
    schedule = SimpleNamespace(data={"state": {"_cluster": {"volumes": {"site/data": {"host": "n1", "ts": 1}}}}})
    runs = []

    async def back_up(sandbox, name):
        runs.append(asyncio.Future())
        await runs[-1]

    backups = LastBackups(SimpleNamespace(transport=SimpleNamespace(stable=schedule)), back_up)

    async def take(attempt):
        body = {"volume": "site/data", "attempt": attempt}
        return await backups.take(SimpleNamespace(identity=None, json=lambda: body))

    async def scenario():
        assert [(await take(attempt)).running for attempt in "aab"] == [True] * 3
        assert len(runs) == 1
        runs[0].set_result(None)
        assert (await take("b")).running
        assert await take("a") == LastBackup()
        assert (await take("b")).running
        runs[1].set_exception(ManorError("the repository is full"))
        assert await take("b") == LastBackup(error="the repository is full")

    asyncio.run(scenario())
