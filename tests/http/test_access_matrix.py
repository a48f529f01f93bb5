"""Every route of both agents against every kind of caller. Routes are read from the running agents."""

import contextlib
import re
import socket
import subprocess
import sys
import time
from functools import partial

import pytest

from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.host.kernel.namespaces import in_network_namespace
from manor.http.auth import on_behalf_of
from manor.http.client import Client, NoConnection
from manor.http.trust.keys import ClusterKeys
from manor.http.trust.requests import sign
from manor.http.trust.tokens import Identity, make_token
from tests.cantal.agent_runner import own_network_namespace
from tests.waiting import wait_until

pytestmark = pytest.mark.system

LOOPBACK, EXTERNAL, NODE_ID, KEY = "127.0.0.1", "10.99.0.1", "1" * 32, "ab" * 32
NEIGHBOURS = {LOOPBACK: "127.0.0.2", EXTERNAL: "10.99.0.2"}
PORTS = {"cantal": CANTAL_PORT, "verwalter": VERWALTER_PORT}
PURPOSES = {"cantal": "peer", "verwalter": "node-report"}
ROLES = {"viewer": "v", "operator": "vo", "deployer": "vod", "admin": "voda"}
# A new route that needs no credentials, or that a viewer may POST to, must be added here deliberately.
PUBLIC = {"/v1/health", "/v1/whoami", "/v1/login", "/v1/logout", "/-/{check*}", "/v1/cluster-record"}
READ_ONLY_POSTS = ("/api/v1/", "/cantal/", "/v1/node/query")
# The only writes that a token limited to projects may make. Each names its project in the path, or in this body.
PROJECT_WRITES = {
    "/v1/action": '{"role": "PROJECT", "action": "restart"}',
    "/v1/render": '{"roles": ["shop", "PROJECT"]}',
    "/v1/forget_role": '{"role": "PROJECT"}',
    "/v1/last_backup": '{"volume": "PROJECT/data"}',
    "/v1/restore_point": '{"volume": "PROJECT/data"}',
    "/v1/delivery/begin": '{"sandbox": "PROJECT"}',
    "/v1/delivery/commit": '{"sandbox": "PROJECT"}',
    "/v1/delivery/spread": '{"sandbox": "PROJECT"}',
    "/v1/delivery/objects/{sandbox}/{name}/{id}": '{"sandbox": "shop"}',
    "/v1/delivery/runtime/{role}/{version}": '{"daemons": {}}',
    "/v1/projects/{project}/env/edit": "{}",
    "/v1/shipped-conflicts/{role}": "{}",
    "/v1/builds/{project}": "{}",
    "/v1/builds/{project}/{id}": "{}",
    "/v1/builds/{project}/{id}/close": "{}",
    "/v1/builds/{project}/{id}/import": "{}",
    "/v1/rehearsals/{project}": "{}",
    "/v1/rehearsals/{project}/{id}": "{}",
    "/v1/rehearsals/{project}/{id}/close": "{}",
}
DELETE_VOLUME = "/v1/delete_volume"  # needs a right that no role has; see test_volume_deletion.py
LIMIT = ("shop", "*er")  # the second also matches `_cluster`


class Agents:
    """cantal and verwalter with a cluster key and tokens, in a network namespace with a non-loopback address."""

    def __init__(self, directory, namespace):
        self.directory, self.namespace = directory, namespace
        made = {role: make_token(role, role) for role in ROLES} | {"expired": make_token("old", "admin", ttl=-60)}
        made |= {f"shop-{role}": make_token(f"shop-{role}", role, roles_allowed=LIMIT) for role in ROLES}
        self.tokens = {name: token for name, (token, _) in made.items()}
        for name, text in (("key", KEY), ("tokens", "".join(entry for _, entry in made.values()))):
            (directory / name).touch(mode=0o600)
            (directory / name).write_text(text)

    def start(self, stack, agent, module, *flags):
        (self.directory / agent).mkdir(exist_ok=True)
        command = [sys.executable, "-m", "tests.http.probed_agent", self.directory / f"{agent}.routes", module, *flags]
        command += ["--host", EXTERNAL, "--bind-localhost", "--override-machine-id", NODE_ID]
        command += ["--config-dir", self.directory / agent]
        stack.callback(stack.enter_context(subprocess.Popen(["nsenter", f"--net={self.namespace}", *command])).kill)

    def routes(self, agent):
        return [line.split() for line in (self.directory / f"{agent}.routes").read_text().splitlines()]

    def status(self, *request, **options):
        with contextlib.suppress(NoConnection):
            return self.ask(*request, **options).status

    def ask(self, agent, host, method, path, headers, body=None, source=None):
        def dial(*address):
            return in_network_namespace(
                self.namespace, partial(socket.create_connection, address, 60, (source or host, 0))
            )

        return Client(f"{host}:{PORTS[agent]}", dial=dial).ask(method, path, body, headers=headers)

    def limited_credentials(self, agent, role, method, path, body):
        """Yield the headers of a limited token: sent directly, by a browser, and forwarded by another node."""
        yield self.bearer(f"shop-{role}")
        yield {"Cookie": f"manor={self.tokens[f'shop-{role}']}", "Origin": f"http://{LOOPBACK}:{PORTS[agent]}"}
        user = on_behalf_of(Identity("user", role, LIMIT))
        keys = ClusterKeys.parse(KEY, "key").purpose(PURPOSES[agent])
        signed = sign(keys, method=method, path=f"{path}\n{user}", body=body, node_id="n", to=NODE_ID, now=time.time())
        yield {"Manor-For": user, "Authorization": signed}

    def bearer(self, name):
        return {"Authorization": f"Bearer {self.tokens.get(name, 'unknown.token')}"}

    def callers(self, agent, host, method, path):
        """Yield each caller's name, headers and permissions; None for a caller who is not authenticated."""

        def signed(key=KEY, purpose=PURPOSES[agent], to=NODE_ID, age_s=0, text=path):
            keys, now = ClusterKeys.parse(key, "key").purpose(purpose), time.time() - age_s
            return {"Authorization": sign(keys, method=method, path=text, body=b"", node_id="n", to=to, now=now)}

        for role, permissions in ROLES.items():
            yield role, self.bearer(role), permissions
            cookie = {"Cookie": f"manor={self.tokens[role]}", "Origin": f"http://{host}:{PORTS[agent]}"}
            yield f"{role} in a browser", cookie, permissions
            user = f"user;{role};*"
            yield f"node for {role}", {"Manor-For": user, **signed(text=f"{path}\n{user}")}, permissions
        node = signed()
        yield "node", node, "vc"
        yield "replayed signature", node, None
        yield "other cluster", signed(key="cd" * 32), None
        yield "other purpose", signed(purpose="delivery"), None
        yield "other recipient", signed(to="2" * 32), None
        yield "stale signature", signed(age_s=600), None
        yield "unsigned Manor-For", {"Manor-For": "user;admin;*", **signed()}, None
        yield "expired token", self.bearer("expired"), None
        yield "unknown token", self.bearer("unknown"), None
        yield "anonymous", {}, "v" if (agent, host) == ("cantal", LOOPBACK) else None


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    directory = tmp_path_factory.mktemp("agents")
    key, tokens = directory / "key", directory / "tokens"
    (directory / "verwalter").mkdir()
    (directory / "verwalter/verwalter.yaml").write_text(f"tls: {{require: false}}\nlithos: {{master: {directory}/no}}")
    (directory / "cantal").mkdir()
    (directory / "cantal/agent.yaml").write_text("tls: {require: false}")
    with own_network_namespace() as namespace, contextlib.ExitStack() as stack:
        subprocess.run(
            ["nsenter", f"--net={namespace}", "ip", "addr", "add", f"{EXTERNAL}/24", "dev", "lo"], check=True
        )
        agents = Agents(directory, namespace)
        secrets = ("--cluster-key-file", key, "--api-token-file", tokens)
        no_containers = ("--sys-root", directory / "no-sys")
        agents.start(stack, "cantal", "manor.cantal.agent", "--cluster-name", "test", *secrets, *no_containers)
        state = ("--storage-dir", directory / "var", "--log-dir", directory / "log")
        agents.start(stack, "verwalter", "manor.verwalter.daemon", "--key-file", key, "--tokens-file", tokens, *state)
        for agent in PORTS:
            wait_until(
                lambda agent=agent: agents.status(agent, LOOPBACK, "GET", "/v1/health", {}) == 200, tolerate=OSError
            )
        yield agents


@pytest.mark.parametrize("host", [LOOPBACK, EXTERNAL])
@pytest.mark.parametrize("agent", PORTS)
def test_every_route_against_every_caller(agents, agent, host):
    assert ["GET", "/v1/status", "v"] in agents.routes(agent)
    for method, pattern, access in agents.routes(agent):
        path = re.sub(r"\{.*?\}", "x", pattern)
        for caller, headers, permissions in agents.callers(agent, host, method, path):
            is_allowed = pattern in PUBLIC or (pattern != DELETE_VOLUME and set(access) & set(permissions or ""))
            expected = {200} if is_allowed else {403} if permissions and headers else {401, 429}
            source = NEIGHBOURS[host] if caller.endswith("token") else host  # wrong tokens lock their address out
            status = agents.status(agent, host, method, path, {"Probe": "1", **headers}, source=source)
            assert status in expected, f"{method} {pattern} by {caller}"


@pytest.mark.parametrize("agent", PORTS)
def test_neither_a_viewer_nor_a_foreign_web_page_changes_anything(agents, agent):
    for method, pattern, _ in agents.routes(agent):
        if method != "GET" and pattern not in PUBLIC and not pattern.startswith(READ_ONLY_POSTS):
            for headers in (agents.bearer("viewer"), {**agents.bearer("admin"), "Origin": "http://other.example"}):
                path = re.sub(r"\{.*?\}", "x", pattern)
                assert agents.status(agent, LOOPBACK, method, path, {"Probe": "1", **headers}) == 403, pattern


@pytest.mark.parametrize("project", ["shop", "mailer", "shop2"])
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("agent", PORTS)
def test_a_limited_token_changes_only_its_projects(agents, agent, role, project):
    assert PROJECT_WRITES.keys() <= {pattern for _, pattern, _ in agents.routes("verwalter")}
    for method, pattern, access in agents.routes(agent):
        if method == "GET" or pattern in PUBLIC or pattern.startswith(READ_ONLY_POSTS):
            continue
        path = re.sub(r"\{.*?\}", "shop", re.sub(r"\{(role|project|sandbox)\}", project, pattern))
        body = PROJECT_WRITES.get(pattern, "{}").replace("PROJECT", project).encode()
        missing = missing_right(role, project, pattern, access)
        for headers in agents.limited_credentials(agent, role, method, path, body):
            headers |= {"Probe": "1", "Content-Type": "application/json"}
            response = agents.ask(agent, LOOPBACK, method, path, headers, body)
            assert response.status == (403 if missing else 200), f"{method} {pattern}"
            assert not missing or missing in response.problem["error"], f"{method} {pattern}"


def missing_right(role, project, pattern, access):
    if not set(access) & set(ROLES[role]):
        return {"o": "--role operator", "d": "--role deployer", "a": "--role admin", "c": "cluster key"}[access[0]]
    if pattern == DELETE_VOLUME:
        return "--delete-volumes"
    if pattern not in PROJECT_WRITES:
        return "without `--project`"
    return "--project shop2" if project == "shop2" else None


@pytest.mark.parametrize("action", [{"role": "_cluster", "action": "drain_node"}, {"role": ["shop"]}, {}, ["shop"]])
def test_a_limited_token_does_not_act_on_the_cluster(agents, action):
    response = agents.ask("verwalter", LOOPBACK, "POST", "/v1/action", agents.bearer("shop-admin"), action)
    assert response.problem["error"] == (
        "`shop-admin` is limited to shop, *er; this needs a token for the whole cluster, created without `--project`"
    )


def test_the_proxy_to_cantal_grants_no_extra_rights(agents):
    post = partial(agents.status, "verwalter", EXTERNAL, "POST")
    join = partial(post, "/cantal/v1/join", body={"address": f"{EXTERNAL}:{CANTAL_PORT + 1}"})
    assert post("/cantal/api/v1/query?query=1", agents.bearer("viewer")) == 200
    assert join(agents.bearer("viewer")) == 403
    assert join(agents.bearer("shop-admin")) == 403
    assert join({"Cookie": f"manor={agents.tokens['admin']}", "Origin": "http://other.example"}) == 403
    wait_until(lambda: join(agents.bearer("operator")) == 200, tolerate=OSError)
