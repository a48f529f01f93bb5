"""A token with `limit-reads` reads only its own roles' logs, on every node. Other tokens read all."""

import pytest

from manor.host.kernel.files import write_whole
from manor.http.trust.keys import generate_key
from manor.http.trust.tokens import make_token
from manor.verwalter.render.logs import DeploymentLogs
from tests.verwalter.cluster import running_cluster
from tests.waiting import wait_until


@pytest.mark.system
def test_a_limited_token_reads_only_its_own_logs(tmp_path):
    tokens = {
        "shop": make_token("shop", "deployer", roles_allowed=("shop*",), limit_reads=True),
        "site": make_token("site", "viewer", roles_allowed=("site",), limit_reads=True),
        "released": make_token("released", "deployer", roles_allowed=("shop*",)),
    }
    write_whole(tmp_path / "tokens.yaml", "".join(entry for _, entry in tokens.values()).encode(), mode=0o600)
    write_whole(tmp_path / "cluster.key", f"{generate_key()}\n".encode(), mode=0o600)
    logs = DeploymentLogs(tmp_path / "beta/log")
    for role in ("shop", "site"):
        with logs.open_role(role, f"{role}1") as (descriptor, name), open(descriptor, "w", closefd=False) as file:
            file.write(f'"output of {role}"')
        logs.deployment(f"{role}1", role, "hash", "done", 1.0, None, name)
        logs.changes("hash", [f"{role}: changed"])

    with running_cluster(tmp_path, "alpha", "beta") as cluster:
        for through in ("beta", "alpha"):

            def get(token, path, query="", through=through):
                bearer = f"Bearer {tokens[token][0]}"
                return cluster.ask(through, f"logs/{path}?node=beta&{query}", Authorization=bearer)

            wait_until(lambda: get("site", "output/site")[0] == 200, "a schedule")
            assert get("released", "output/site")[0] == 200
            status, refusal = get("shop", "output/site", "only_roles=*")
            assert status == 403 and "limited to shop*" in refusal["error"]
            assert [get(token, "access/site")[0] for token in ("site", "shop")] == [200, 403]
            assert get("shop", "deployments", "role=site")[0] == 403
            assert [one["id"] for one in get("shop", "deployments", "only_roles=*")[1]] == ["shop1"]
            assert {one["role"] for one in get("released", "deployments")[1]} == {"shop", "site"}
            assert [one["text"] for one in get("shop", "changes")[1]] == ["shop: changed"]
            assert {"shop: changed", "site: changed"} <= {one["text"] for one in get("released", "changes")[1]}
            assert [get("shop", f"deployment/{role}1")[0] for role in ("shop", "site")] == [200, 404]
            assert get("released", "deployment/site1")[0] == 200
