"""A token deletes only its own projects' forgotten volumes, and only with that right."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from manor.config.errors import ManorError
from manor.host.kernel.files import write_whole
from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.message import Request, Response
from manor.http.trust.keys import generate_key
from manor.http.trust.tokens import DELETE_VOLUMES, Identity, make_token
from manor.model.ingress.maintenance import PAGE_BYTES_MAX
from manor.model.responses import LastBackup
from manor.verwalter.api.volume_deletion import LastBackups, VolumeDeletion, after_last_backup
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

    def is_led_by_alpha():
        leader = (cluster.ask("alpha", "status", Authorization=admin)[1] or {}).get("leader")
        if leader and leader["hostname"] == "beta":
            post("admin", "resign")
        return leader and leader["hostname"] == "alpha"

    admin = f"Bearer {tokens['admin'][0]}"
    try:
        cluster.start()
        wait_until(is_led_by_alpha)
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
        audit = cluster.ask("beta", "audit", Authorization=admin)[1]
        assert {entry["status"] for entry in audit if entry.get("path") == "/v1/last_backup?node=beta"} == {200}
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
    monkeypatch.setattr("manor.verwalter.api.volume_backups._RESPOND_WITHIN_S", 0.01)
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


class Leader:
    """A leader that also has the unused volume `site/data`. `events` lists its backups and actions."""

    def __init__(self):
        self.events = []
        self.error = None
        self.transport = SimpleNamespace()
        self.backups = LastBackups(self, self.back_up)
        self.adopt()

    def adopt(self, generation=1, volumes=()):
        slot = {"version": "v1", "daemons": {"db": {"image": "db.1", "config": "/c", "volumes": list(volumes)}}}
        pins = {"site/data": {"host": "n1", "ts": generation}}
        state = {"_cluster": {"volumes": pins}, "site": {"slots": {"a": slot}}}
        self.transport.stable = SimpleNamespace(data={"roles": {"site": {"sandbox": "site"}}, "state": state})
        self.backups.drop_outdated()

    async def back_up(self, sandbox, name):
        self.events.append(f"back up {sandbox}/{name}")
        if self.error:
            raise ManorError(self.error)

    @staticmethod
    def request(**body):
        body = json.dumps({"volume": "site/data", **body}).encode()
        return Request("POST", "/v1/action", Format.JSON, {}, {}, {}, body, "127.0.0.1", None)

    async def act(self, action="forget_volume", take=None):
        handle = after_last_backup(self, take or self.backups.take, lambda _: self.events.append(action))
        await handle(self.request(role="_cluster", action=action))


@pytest.mark.parametrize("error", [None, "the repository is full"])
@pytest.mark.parametrize(
    ("is_requested", "change", "backups"),
    [(False, {}, 1), (True, {}, 1), (True, {"volumes": ["data"]}, 2), (True, {"generation": 2}, 2)],
    ids=["by the action alone", "by the client", "used since", "replaced since"],
)
def test_a_volume_is_forgotten_after_one_backup_of_its_last_content(error, is_requested, change, backups):
    leader = Leader()
    leader.error = error

    async def scenario():
        if is_requested:
            assert await leader.backups.take(leader.request(attempt="a")) == LastBackup(error=error)
        leader.adopt(**change)
        leader.adopt(change.get("generation", 1))
        await leader.act()

    asyncio.run(scenario())
    assert leader.events == ["back up site/data"] * backups + ["forget_volume"]


def test_other_actions_and_a_volume_in_use_go_straight_to_the_scheduler():
    leader = Leader()
    asyncio.run(leader.act("lock_volume"))
    leader.adopt(volumes=["data"])
    asyncio.run(leader.act())
    assert leader.events == ["lock_volume", "forget_volume"]


@pytest.mark.parametrize(
    "responses",
    [[(409, {}), (200, {"running": True}), (200, {})], [(400, {})], [(404, {})], [(503, {})]],
    ids=["behind", "1.0.0", "older", "dead"],
)
def test_the_leader_waits_for_another_node_only_if_that_can_take_the_backup(responses):
    leader = Leader()
    left = list(responses)

    def take(request):
        assert (request.path, request.query, leader.events) == ("/v1/last_backup", {"node": "n1"}, [])
        status, document = left.pop(0)
        return Response(status=status, body=json.dumps(document).encode())

    asyncio.run(leader.act(take=take))
    assert (left, leader.events) == ([], ["forget_volume"])


def test_a_volume_is_not_forgotten_while_its_backup_runs(monkeypatch):
    monkeypatch.setattr("manor.verwalter.api.volume_deletion._HOLD_ACTION_S", 0)
    leader = Leader()
    with pytest.raises(HttpProblem, match="is still running; send the action again") as problem:
        asyncio.run(leader.act(take=lambda _: LastBackup(running=True)))
    assert (problem.value.status, leader.events) == (503, [])
