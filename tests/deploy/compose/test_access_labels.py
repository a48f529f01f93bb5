"""A label that restricts access is translated or refused, never dropped."""

import json
import re

import pytest

from manor.config.errors import ConfigError
from tests.deploy.compose.test_compiler import Compiled

HASH = "{SHA}" + "a" * 27 + "="
RULE = {"traefik.http.routers.a.rule": "Host(`a.test`)"}
USES = RULE | {"traefik.http.routers.a.middlewares": "login"}
LOGIN = {"traefik.http.middlewares.login.basicauth.users": f"ann:{HASH}"}
OFFICE = {"traefik.http.middlewares.office.ipallowlist.sourcerange": "192.0.2.0/24"}
CHAIN = {"traefik.http.middlewares.login.chain.middlewares": "office@docker"}
PROTECTED = {"routes": [{"domain": "b.test", "allow": ["192.0.2.1"]}]}
DOMAINS = {"domains": ["a.test"]}


def compile_with(directory, labels, own=None, keys=(), **others):
    web = {"image": "web", "expose": [8000], "labels": labels, "x-manor": own or {}, **dict(keys)}
    services = {"web": web} | {name: {"image": name} | service for name, service in others.items()}
    return Compiled(directory, json.dumps({"services": services}))


def routes_of(compiled):
    return compiled.role["daemons"]["web"].get("routes", [])


def traefik(*options, volumes=()):
    command = ["--providers.docker", "--entrypoints.web.address=:80", *options]
    return {"command": command, "ports": ["80:80"], "volumes": list(volumes)}


@pytest.mark.parametrize(
    "own",
    [
        DOMAINS,
        {"domains": ["b.test"]},
        {"routes": [{"domain": "b.test"}]},
        {"routes": [{"domain": "a.test", "path": "/api"}]},
        PROTECTED | DOMAINS,
    ],
)
@pytest.mark.parametrize(
    ("labels", "others"),
    [
        (USES | LOGIN, {}),
        (USES | LOGIN | {"traefik.enable": "false"}, {}),
        (USES | CHAIN | OFFICE, {}),
        (USES, {"other": {"labels": LOGIN}}),
        (USES | LOGIN, {"traefik": traefik()}),
        (RULE, {"traefik": traefik("--entrypoints.web.http.middlewares=login@docker") | {"labels": LOGIN}}),
        (
            {"traefik.http.services.web.loadbalancer.server.port": "8000"},
            {"other": {"labels": USES | LOGIN | {"traefik.http.routers.a.service": "web"}}},
        ),
    ],
)
def test_x_manor_cannot_lead_past_a_router(tmp_path, labels, others, own):
    with pytest.raises(ConfigError, match="may restrict access to `web`, but its `x-manor` serves it to everyone"):
        compile_with(tmp_path, labels, own, **others)


@pytest.mark.parametrize("other", [{"ports": ["80:80"]}, {"expose": [80], "x-manor": {"domains": ["c.test"]}}])
def test_labels_that_are_not_translated_need_a_protected_route(tmp_path, other):
    with pytest.raises(ConfigError, match=r"may restrict access to `web`.*it is unused"):
        compile_with(tmp_path, USES | LOGIN, other=other)
    assert routes_of(compile_with(tmp_path, USES | LOGIN, PROTECTED, other=other))[0]["allow"] == ["192.0.2.1"]


@pytest.mark.parametrize("middleware", ["compress", "addprefix.prefix", "redirectscheme.scheme", "headers.framedeny"])
def test_labels_that_restrict_nothing_may_stay_beside_domains(tmp_path, middleware):
    labels = USES | {f"traefik.http.middlewares.login.{middleware}": "true", "caddy": "auth.test"}
    compiled = compile_with(tmp_path, labels, DOMAINS)
    assert (compiled.role["daemons"]["web"]["domains"], compiled.hazards) == (["a.test:8000"], "")


@pytest.mark.parametrize(
    "keys",
    [
        {"labels": {"traefik.frontend.auth.basic.users": "a:b"}},
        {"labels": {"traefik.admin.frontend.whiteList.sourceRange": "10.0.0.0/8"}},
        {"labels": {"traefik.tcp.routers.db.middlewares": "office@file"}},
        {"labels": {"caddy.basic_auth.ann": "hash"}},
        {"deploy": {"labels": {"caddy_1.1_forward_auth": "sso:9091"}}},
        {"labels": {"caddy.@outside": "not remote_ip 10.0.0.0/8"}},
        {"labels": {"caddy.respond": "/admin 403"}},
        {"labels": {"com.df.usersSecret": "staff"}},
        {"labels": {"bunkerweb.USE_AUTH_BASIC": "yes"}},
        {"labels": {"swag_auth": "authelia"}},
        {"environment": {"VIRTUAL_HOST": "a.test", "NETWORK_ACCESS": "internal"}},
    ],
)
def test_the_restrictions_of_other_proxies_are_refused(tmp_path, keys):
    for own in (None, DOMAINS):
        with pytest.raises(ConfigError, match="restricts access through a proxy that manor does not configure"):
            compile_with(tmp_path, {}, own, keys)
    assert routes_of(compile_with(tmp_path, {}, PROTECTED, keys))


def test_labels_count_wherever_docker_finds_them(tmp_path):
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    (tmp_path / "labels").write_text("".join(f"{key}={value}\n" for key, value in (USES | LOGIN).items()))
    for keys in ({"label_file": "labels"}, {"build": {"context": ".", "labels": USES | LOGIN}}):
        assert routes_of(compile_with(tmp_path, RULE, keys=keys))[0]["basic-auth"] == {"ann": HASH}
    with pytest.raises(ConfigError, match="cannot read the label file"):
        compile_with(tmp_path, RULE, keys={"label_file": "absent"})


@pytest.mark.parametrize("index", ["", "[0]"])
def test_every_middleware_of_an_entry_point_applies(tmp_path, index):
    options = f"--entrypoints.web.http.middlewares{index}=login", "--entrypoints.web.http.middlewares=office"
    (route,) = routes_of(compile_with(tmp_path, RULE | LOGIN | OFFICE, traefik=traefik(*options)))
    assert (route["basic-auth"], route["allow"]) == ({"ann": HASH}, ["192.0.2.0/24"])


def test_a_constraint_hides_a_service(tmp_path):
    proxy = traefik("--providers.docker.constraints=Label(`traefik.constraint-label`, `public`)")
    for zone, count in (("public", 1), ("staff", 0)):
        assert len(routes_of(compile_with(tmp_path, RULE | {"traefik.constraint-label": zone}, traefik=proxy))) == count


@pytest.mark.parametrize(
    ("proxy", "message"),
    [
        (traefik("--providers.file.directory=/rules", volumes=["./rules:/rules"]), "admin.yml has a router"),
        (traefik("--providers.file.filename=/a/more/admin.yml", volumes=["./rules:/a"]), "admin.yml has a router"),
        (traefik("--providers.file.directory=/rules", volumes=["./absent:/rules"]), "/rules is not mounted"),
        (traefik(volumes=["./absent.yml:/etc/traefik/traefik.yml"]), "not mounted from this computer"),
        (traefik("--configfile=/in/the/image.yml"), "not mounted from this computer"),
        ({"entrypoint": "/start.sh", "volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}, "move them to"),
        (traefik("--providers.redis.endpoints=redis:6379"), "providers.redis"),
        (traefik("--providers.docker.constraints=!Label(`a`, `b`)"), "may hide a service"),
    ],
)
def test_a_configuration_that_is_not_translated_is_refused(tmp_path, proxy, message):
    (tmp_path / "rules/more").mkdir(parents=True)
    (tmp_path / "rules/more/admin.yml").write_text("http: {routers: {admin: {service: web@docker}}}")
    with pytest.raises(ConfigError, match=message):
        compile_with(tmp_path, RULE, traefik=proxy)


def test_a_router_on_another_port_is_pointed_to_https(tmp_path):
    proxy = traefik("--entrypoints.safe.address=:443") | {"ports": ["80:80", "443:443"]}
    with pytest.raises(ConfigError, match="such as `safe`"):
        compile_with(tmp_path, RULE | {"traefik.http.routers.a.entrypoints": "grpc"}, traefik=proxy)


def test_a_file_provider_may_have_certificates(tmp_path):
    (tmp_path / "tls.yml").write_text("tls: {certificates: [{certFile: a.pem}]}")
    proxy = traefik("--providers.file.directory=/rules", volumes=["./tls.yml:/rules/tls.yml"])
    assert routes_of(compile_with(tmp_path, RULE, traefik=proxy))


def test_a_middleware_that_only_an_unknown_entry_point_can_use_is_a_hazard(tmp_path):
    assert "no router has the middleware `login`" in compile_with(tmp_path, RULE | LOGIN).hazards
    assert not compile_with(tmp_path, USES | CHAIN | OFFICE).hazards
    assert not compile_with(tmp_path, RULE | LOGIN, traefik=traefik()).hazards


@pytest.mark.parametrize(("port", "is_hazard"), [("81", True), ("127.0.0.1:81", False), ("0.0.0.0:81", False)])
def test_a_published_port_needs_an_address_to_bypass_a_password(tmp_path, port, is_hazard):
    compiled = compile_with(tmp_path, USES | LOGIN, keys={"ports": [f"{port}:8000"]})
    assert ("bypasses the protection of `a.test`" in compiled.hazards) == is_hazard


@pytest.mark.parametrize(
    ("more", "address"),
    [
        ("{domain: a.test}", None),
        ("{domain: b.test}", "b.test/admin"),
        ("{domain: a.test, path: /v1, strip-path: true}", "a.test/v1/admin"),
        ("{domain: b.test}, {domain: b.test, path: /admin}", None),
        ("{domain: b.test}, {domain: b.test, path: /admin, allow: [10.0.0.0/8]}", None),
        ("{domain: b.test, allow: [10.0.0.0/8]}", None),
        ("{domain: b.test, redirect: a.test}", None),
        ("{domain: b.test, path: /api}", None),
        ("{domain: b.test, port: 81}", None),
    ],
)
def test_another_route_to_a_protected_path_needs_a_decision(tmp_path, more, address):
    more = more if "port" in more else more.replace("}", ", port: 80}")
    routes = f"[{{domain: a.test, path: /admin, port: 80, allow: [10.0.0.0/8]}}, {more}]"
    hazards = Compiled(tmp_path, f"services: {{web: {{image: app, x-manor: {{routes: {routes}}}}}}}").hazards
    assert re.findall("`(.*)` reaches the same path without the protection of `a.test/admin`", hazards) == (
        [address] if address else []
    )
