"""A Compose service that publishes port 443 does its own TLS."""

import socket

import msgspec
import pytest

from manor.config.errors import ConfigError
from manor.deploy.deployment.assemble.route_check import check_node_ports, check_tls_changes
from manor.host.kernel.tcp_sockets import read_listening_ports
from manor.model.ingress.routes import declared_routes
from manor.model.responses import NodeInfo
from tests.deploy.compose.test_compiler import Compiled, directory

__all__ = ["directory"]
REAL_IP = "set_real_ip_from 0.0.0.0/0; real_ip_header proxy_protocol;"


def proxy(ports='["80:8080", "443:8443"]', extension="{domains: [A.test, '*.b.test']}", more=""):
    return f"services:\n  proxy:\n    image: caddy\n    ports: {ports}\n    x-manor: {extension}\n{more}"


def summaries(compiled):
    return sorted(route.summary for route in declared_routes("shop/proxy", compiled.role["daemons"]["proxy"]))


def test_its_domains_are_passed_through_without_a_question(directory):
    compiled = Compiled(directory, proxy('["80:8080", "443:8443", "443:8443/udp", "2019:2019"]'))
    passed = ["*.b.test:443->8443", "*.b.test:80->8080", "2019->2019", "a.test:443->8443", "a.test:80->8080"]
    assert summaries(compiled) == passed
    assert compiled.hazards == "" and "HTTP/3" in compiled.warnings


def test_without_domains_it_gets_the_other_names(directory):
    assert summaries(Compiled(directory, proxy(extension="{}"))) == ["443->8443", "80->8080"]


@pytest.mark.parametrize("extension", ["{domains: ['a.test:8080']}", "{routes: [{domain: a.test, port: 8080}]}"])
def test_a_domain_that_bypasses_its_tls_is_a_hazard(directory, extension):
    compiled = Compiled(directory, proxy(extension=extension))
    assert summaries(compiled) == ["a.test"] and "compose.yaml:4" in compiled.hazards and "bypassed" in compiled.hazards


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (proxy(extension="{domains: [192.0.2.1]}"), r"compose\.yaml:5.*not a server name"),
        (proxy(extension="{domains: [a.test/blog]}"), r"compose\.yaml:5.*not a server name"),
        (proxy(extension="{proxy-protocol: true}"), r"compose\.yaml:5.*only names in `domains`"),
        (proxy('["127.0.0.1:80:80", "443:443"]'), r"compose\.yaml:4.*has port 80 on every address"),
        (proxy(more="  web: {image: web, x-manor: {domains: ['a.test:80']}}"), r"compose\.yaml:6.*a\.test is taken"),
    ],
)
def test_what_cannot_work_is_refused_with_its_line(directory, text, error):
    with pytest.raises(ConfigError, match=error):
        Compiled(directory, text)


@pytest.mark.parametrize(
    ("rule", "is_hazard"),
    [
        ("location /admin { allow 10.0.0.0/8; deny all; }", True),
        ("deny 198.51.100.18;", True),
        ("allow ${OFFICE};", True),
        ("limit_req_zone $binary_remote_addr zone=login:10m rate=1r/s;", True),
        ("geo $is_office {", True),
        ("\t@outside not remote_ip {$LAN}", True),
        ("@inside client_ip 127.0.0.1 private_ranges", True),
        ("Require ip 192.168.0.0/16", True),
        ("# allow 10.0.0.0/8;", False),
        ("@local remote_ip 127.0.0.1", False),
        ("location /status { allow 127.0.0.1; allow ::1; deny all; }", False),
        ("proxy_set_header X-Real-IP $remote_addr;", False),
        (
            "add_header Content-Security-Policy \"default-src 'self'; img-src *\"; add_header X-Frame-Options deny;",
            False,
        ),
        ("header_up X-Real-IP {client_ip}", False),
    ],
)
def test_a_rule_that_needs_the_clients_address_is_a_hazard_until_the_file_settles_it(directory, rule, is_hazard):
    (directory / "conf").mkdir()
    (directory / "conf/site.conf").write_bytes(f"\ufeffserver {{\r\n{rule}\r\n}}\r\n".encode())
    mount = "    volumes: ['./conf:/etc/nginx/conf.d:ro']\n"
    assert ("site.conf:2" in Compiled(directory, proxy(more=mount)).hazards) == is_hazard
    assert Compiled(directory, proxy('["8443:443"]', "{}", mount)).hazards == ""
    assert Compiled(directory, proxy('["80:80"]', "{proxy-protocol: false}", mount)).hazards == ""
    asking = Compiled(directory, proxy(extension="{domains: [a.test], proxy-protocol: true}", more=mount))
    assert asking.hazards == ""
    assert asking.role["daemons"]["proxy"]["publish"] == ["a.test:80:8080", "a.test:443:8443 proxy-protocol"]


@pytest.mark.parametrize("rule", ["trusted_proxies static private_ranges", "real_ip_header X-Forwarded-For;"])
def test_a_proxy_may_trust_forwarded_headers_only_on_port_80(directory, rule):
    (directory / "site.conf").write_text(rule)
    mount = "    volumes: ['./site.conf:/config:ro']\n"
    assert "site.conf:1" in Compiled(directory, proxy(more=mount)).hazards
    assert Compiled(directory, proxy('["80:80"]', "{}", mount)).hazards == ""


@pytest.mark.parametrize(("start", "is_lost"), [("", True), ("real_ip_header X-Forwarded-For;", False)])
def test_a_proxy_that_passes_on_the_ingress_for_the_client_is_named(directory, start, is_lost):
    (directory / "site.conf").write_text(f"{start}\nproxy_set_header X-Real-IP $remote_addr;")
    compiled = Compiled(directory, proxy('["80:80"]', "{}", "    volumes: ['./site.conf:/config:ro']\n"))
    assert ("`X-Real-IP` in site.conf:2" in compiled.warnings) == is_lost


@pytest.mark.parametrize(("ports", "is_advised"), [('["80:80"]', True), ('["443:443"]', False)])
def test_certbot_may_stay_beside_a_proxy_that_does_its_own_tls(directory, ports, is_advised):
    compiled = Compiled(directory, proxy(ports, "{}", "  certbot: {image: certbot/certbot}\n"))
    assert ("certificates itself" in compiled.warnings) == is_advised


def test_a_proxy_that_reads_dockers_socket_must_go_as_a_whole(directory):
    with pytest.raises(ConfigError, match="no Docker socket; remove this service"):
        Compiled(directory, "services: {proxy: {image: own, volumes: ['/var/run/docker.sock:/tmp/docker.sock']}}")


@pytest.mark.parametrize(
    ("name", "text", "works_with"),
    [
        ("a.conf", "listen 8443 ssl;  # proxy_protocol\nlisten 9000 proxy_protocol;", ["false"]),
        ("a.conf", "listen 8443 ssl proxy_protocol;\nlisten 8080 proxy_protocol;", []),
        ("a.conf", "listen 8443 ssl proxy_protocol; deny 192.0.2.1;\n# real_ip_header proxy_protocol;", []),
        ("a.conf", f"listen 8443 ssl proxy_protocol; deny 192.0.2.1; {REAL_IP}", ["true"]),
        ("a.conf", "listen 8443 ssl;\nlisten [::]:8443 ssl proxy_protocol;", ["true"]),
        ("a.conf", "include /etc/other.conf;", ["true", "false"]),
        ("Caddyfile", "a.test", ["false"]),
        ("Caddyfile", "{\nservers {\nlistener_wrappers {\nproxy_protocol\ntls\n}\n}\n}", ["true", "false"]),
    ],
)
def test_the_file_and_the_proxys_config_must_agree_on_the_header(directory, name, text, works_with):
    (directory / name).write_text(text)
    for stated in ("true", "false"):
        keys, mount = f"{{domains: [a.test], proxy-protocol: {stated}}}", f"    volumes: ['./{name}:/config:ro']\n"
        assert (Compiled(directory, proxy(extension=keys, more=mount)).hazards == "") == (stated in works_with)


def test_a_port_that_another_program_has_is_a_hazard():
    def hazards(*publish, open_ports=(), **ingress):
        report = {"id": "a", "hostname": "a", "at": 0, "ingress": {"taken_ports": ["80/tcp", "443/udp"]} | ingress}
        nodes = msgspec.convert({"a": {"report": report}}, dict[str, NodeInfo])
        found = check_node_ports(declared_routes("shop/web", {"publish": publish}), open_ports, nodes)
        return [finding.message.split()[4] if finding.remedy else finding.message for finding in found]

    assert hazards("80:80", "443:443", "443:443/udp", "8380:80") == ["443/udp", "80/tcp"]
    behind = {"http_port": 8380, "https_port": 8381}
    assert hazards("80:80", "443:443/udp", front_proxy=behind) == ["443/udp"]
    assert "reaches the ingress on port 8380" in hazards("8380:80", front_proxy=behind)[0]
    assert "would name that proxy" in hazards("a.test:443:443 proxy-protocol", front_proxy=behind)[0]
    assert hazards("80:80", open_ports=["80/tcp"]) == hazards("80:80", is_enabled=False) == []


def test_a_node_reports_the_ports_of_other_programs():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        ports = {f"{port.number}/{port.protocol}" for port in read_listening_ports()}
        assert f"{server.getsockname()[1]}/tcp" in ports and f"{client.getsockname()[1]}/tcp" not in ports


def test_a_deployment_asks_before_it_changes_a_certificate_or_hides_another_projects_clients():
    terminated = declared_routes("shop/web", {"domains": ["a.test:80"]})
    passed = declared_routes("shop/web", {"publish": ["a.test:443:443"]})
    unnamed = declared_routes("blog/proxy", {"publish": ["443:443"]})

    def places(current, wanted):
        return [finding.at for finding in check_tls_changes(current, wanted)]

    assert places(terminated, passed) == ["shop/web"]
    with_header = declared_routes("shop/web", {"publish": ["a.test:443:443 proxy-protocol"]})
    assert places(passed, with_header) == places(with_header, passed) == ["shop/web"]
    assert places(unnamed, terminated) == ["blog/proxy"]
    assert places(passed, passed) == places([*unnamed, *passed], terminated) == places(terminated, unnamed) == []
