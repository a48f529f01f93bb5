"""No route shows a token the secrets of routes that it may not deploy, or arguments beyond its `limit-reads`."""

import json
import re

import msgspec
import pytest

from manor.host.kernel.files import write_whole
from manor.http.client import Client
from manor.http.trust.keys import generate_key
from manor.http.trust.tokens import Identity, make_token
from manor.model.ingress.routes import declared_routes, scheduled_routes
from manor.model.ingress.status import IngressStatus, has_applied, options_digest, routes_digest
from manor.verwalter.redaction import HIDDEN, Redaction
from manor.verwalter.scheduler.explain import difference
from tests.verwalter.cluster import SETTINGS, running_cluster
from tests.verwalter.scheduler.watched_project import FIRST, WatchedProject
from tests.waiting import wait_until

HEADER, HASH, ARGUMENT, VARIABLE, BACKUP = "s3header", "{SHA}s3hash" + "a" * 21 + "=", "s3arg", "s3var", "s3backup"
OF_ROUTES = {HEADER, HASH}
OF_PROCESSES = {ARGUMENT, VARIABLE, BACKUP}
ROUTE = {"domain": "shop.test", "port": 80, "headers": {"X-Key": HEADER, "Via": ""}, "basic-auth": {"ann": HASH}}
RELEASE = {
    "daemons": {"web": {"image": "web.v2", "named_volumes": ["data"]}},
    "commands": {"job": {"image": "web.v2"}},
    "role": {
        "daemons": {"web": {"routes": [ROUTE], "variables": {"key": VARIABLE}}},
        "commands": {"job": {"args": [ARGUMENT]}},
        "backups": {"data": {"command": ["dump", BACKUP], "restore": ["load", BACKUP]}},
    },
}
# Role, projects, `limit-reads`, and what such a token reads of `shop`.
TOKENS = {
    "viewer": ("viewer", ("*",), False, OF_PROCESSES),
    "own-operator": ("operator", ("shop",), True, OF_PROCESSES),
    "own-deployer": ("deployer", ("sh*",), True, OF_ROUTES | OF_PROCESSES),
    "other-deployer": ("deployer", ("blog",), False, OF_PROCESSES),
    "other-admin": ("admin", ("blog", "*in"), True, set()),
    "deployer": ("deployer", ("*",), False, OF_ROUTES | OF_PROCESSES),
}


def secrets_in(text):
    return {secret for secret in OF_ROUTES | OF_PROCESSES if secret.encode() in text}


def redact(token, document, schedule):
    return Redaction(Identity(token, *TOKENS[token][:3]), schedule).apply(msgspec.json.encode(document))


@pytest.fixture(scope="module")
def schedules():
    """The schedules before and after the release with the secrets, while its job runs."""
    shop = WatchedProject(FIRST)
    before = shop.play.schedule
    shop.play.runtime["shop"]["v2"] = RELEASE
    shop.act("start_update", version="v2")
    assert shop.run(120) == "v2"
    shop.act("run", command="job")
    return before, shop.play.schedule


@pytest.mark.parametrize("token", TOKENS)
def test_what_a_token_reads_of_each_document(schedules, token):
    before, after = schedules
    action = {"role": "shop", "action": "run", "args": [ARGUMENT]}
    documents = {
        "schedule": {"data": after},
        "round": {"input": {"parents": [after], "runtime": {"shop": {"v2": RELEASE}}, "actions": {"1": action}}},
        "diff": difference(before, after, state=True),
        "reverse diff": difference(after, {}, state=True),
    }
    for name, document in documents.items():
        assert secrets_in(redact(token, document, after)) == TOKENS[token][3], name


def test_the_audit_log_does_not_show_a_delivered_release():
    entries = [{"role": "admin", "document": document} for document in (RELEASE, json.dumps(RELEASE))]
    assert not secrets_in(redact("other-admin", entries[:1], {}) + redact("other-admin", entries[1:], {}))


@pytest.mark.parametrize("token", TOKENS)
@pytest.mark.parametrize(("applied", "is_current"), [(HEADER, True), ("earlier", False)])
def test_a_client_still_learns_whether_a_node_has_applied_the_routes(token, applied, is_current):
    def routes(header):
        return declared_routes("shop/web", {"routes": [ROUTE | {"headers": {"X-Key": header, "Via": ""}}]})

    schedule = {"network": {"extended_ingress": msgspec.to_builtins(routes(HEADER))}}
    status = IngressStatus(routes=routes_digest(routes(applied)), options=options_digest(routes(applied)))
    shown = scheduled_routes(json.loads(redact(token, schedule, schedule)))
    report = json.loads(redact(token, {"ingress": status}, schedule))
    assert shown[0].options.headers == {"X-Key": HEADER if HEADER in TOKENS[token][3] else HIDDEN, "Via": ""}
    assert has_applied(msgspec.convert(report["ingress"], IngressStatus), shown) == is_current


@pytest.mark.system
def test_every_route_of_a_leader_and_a_follower(tmp_path):
    made = {
        name: make_token(name, role, roles_allowed=projects, limit_reads=limit_reads)
        for name, (role, projects, limit_reads, _) in TOKENS.items()
    }
    write_whole(tmp_path / "tokens.yaml", "".join(entry for _, entry in made.values()).encode(), mode=0o600)
    write_whole(tmp_path / "cluster.key", f"{generate_key()}\n".encode(), mode=0o600)
    with running_cluster(tmp_path, "alpha", "beta", settings=f"{SETTINGS}roles-from-releases: true") as cluster:

        def get(token, node, path, **headers):
            client = Client(f"{cluster.address[node]}:{cluster.port}", made[token][0])
            return client.ask("GET", path, headers=headers)

        wait_until(lambda: all(cluster.ask(node, "health")[0] == 200 for node in cluster.names))
        wait_until(lambda: all(get("viewer", node, "/v1/schedule").status == 200 for node in cluster.names))
        first = json.loads(get("viewer", "alpha", "/v1/schedule").body)["hash"]
        for node in cluster.names:
            cluster.write(node, "runtime/shop/v2.yaml", json.dumps(RELEASE))
        wait_until(lambda: all(HEADER.encode() in get("deployer", node, "/v1/schedule").body for node in cluster.names))
        described = json.loads(get("viewer", "alpha", "/v1/openapi").body)["paths"]
        paths = [path for path, methods in described.items() if "get" in methods]
        paths = [re.sub("{.*?}", "shop", path.replace("{id}", "last")) for path in paths]
        paths += ["/v1/schedule.gron", "/v1/history/last.pretty", "/v1/delivery/base/shop/v2"]
        for token, (*_, readable) in TOKENS.items():
            found = set()
            for node, other in (cluster.names, cluster.names[::-1]):
                for path in paths:
                    for query, headers in (("", {"Manor-For": "x;admin;*"}), (f"&node={other}&from={first}", {})):
                        response = get(token, node, f"{path}?timeout=0{query}", **headers)
                        assert response.status != 500, path
                        assert secrets_in(response.body) <= readable, f"{token} reads {path}?{query} on {node}"
                        found |= secrets_in(response.body)
            assert found == readable
