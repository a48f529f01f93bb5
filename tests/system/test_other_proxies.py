"""A server with a Caddy of its own, also in Docker, gets manor, and later gives it the ports."""

import http.client
import shutil
import socket
import ssl
from pathlib import Path

import pytest

from manor.cli.demo import base_image
from manor.deploy.provision.packages import INGRESS_PACKAGES
from tests.cli.demo import docker
from tests.deploy.compose.deployment import DOMAIN, TIMEOUT_S, bare_nodes
from tests.deploy.compose.stand_in_images import files_layer
from tests.traffic import http_get, requesting
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.verwalter.certificates.pebble import self_signed
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1500)]

OPTIONS = "{\nadmin off\nauto_https off\n}\n"
SERVICE = """
services:
  web:
    image: oci:caddy
    command: caddy run --config /etc/caddy/Caddyfile
    environment: {{VERSION: "{version}", HOME: /tmp}}
    volumes: ["./conf:/etc/caddy:ro"]
    restart: always
    {keys}
"""
SHOP = f"x-manor: {{domains: ['{DOMAIN}:8000']}}"
SHOP_SITE = ':8000 {\nrespond "shop {$VERSION} {header.X-Forwarded-For} {header.X-Forwarded-Proto}"\n}'
BLOG = "ports: ['80:80', '443:443']\n    x-manor: {domains: [blog.test]}"
BLOG_SITE = 'blog.test {\ntls /etc/caddy/site.crt /etc/caddy/site.crt\nrespond "blog {$VERSION}"\n}'
IN_DOCKER = """
services:
  proxy: {image: caddy, command: caddy run --config /app/Caddyfile, volumes: [".:/app"], ports: ["80:80", "443:443"]}
  old: {image: caddy, command: "caddy respond --listen :9000 old", ports: ["9000:9000"]}
"""


def write_caddy(layout):
    write_layout(layout, [busybox_layer(), files_layer(Path("/"), "usr/bin/caddy")])


def printed_lines(said):
    """Return the lines that setup has printed for the proxy."""
    return "\n".join(line for line in said.splitlines() if line.startswith("    ")).replace("your-domain.com", DOMAIN)


def write_project(directory, keys, site, version, pem=""):
    if not directory.exists():
        (directory / "conf").mkdir(parents=True)
        write_caddy(directory / "caddy")
        (directory / "conf/Caddyfile").write_text(OPTIONS + site)
        (directory / "conf/site.crt").write_text(pem)
    (directory / "compose.yaml").write_text(SERVICE.format(version=version, keys=keys))
    return directory


def test_manor_moves_in_behind_a_proxy_and_takes_its_place(tmp_path):
    certificate, key = self_signed(DOMAIN, "blog.test", "old.test")
    own = ssl.create_default_context(cadata=certificate)
    own.verify_flags = ssl.VERIFY_DEFAULT
    with bare_nodes(tmp_path, 1) as user:
        cluster, address = user.cluster, user.cluster.address("node1")

        def page(host):
            connection = http.client.HTTPConnection(host)
            connection.sock = own.wrap_socket(socket.create_connection((address, 443), TIMEOUT_S), server_hostname=host)
            return http_get(connection, "/")

        def start_caddy(lines=""):
            sites = f'old.test {{\nrespond "old"\n}}\n{lines}'.replace(" {", " {\ntls /root/site.crt /root/site.crt")
            cluster.file("node1", "/root/Caddyfile").write_text(OPTIONS + sites)
            cluster.run("node1", "systemd-run", "--unit=own", "caddy", "run", "--config=/root/Caddyfile")
            wait_until(lambda: page("old.test"), tolerate=NODE_ERRORS)

        shutil.copy("/usr/bin/caddy", cluster.file("node1", "/usr/bin"))
        cluster.file("node1", "/root/site.crt").write_text(certificate + key)
        start_caddy()
        with socket.create_connection((address, 443)) as probe:
            client = probe.getsockname()[0]
        with requesting(lambda: page("old.test"), pause_s=0.1) as old_site:
            done = user.complete(tmp_path, "setup", "--etc", "etc", "node1")
            said = done.stdout + done.stderr
            assert "node1: caddy keeps ports 80 and 443" in said
            shop = write_project(tmp_path / "shop", SHOP, SHOP_SITE, 1)
            assert f"your proxy finds {DOMAIN} at http://127.0.0.1:8380" in user.manor(shop, "deploy")
        assert old_site.failures == []

        cluster.run("node1", "systemctl", "stop", "own")
        start_caddy(printed_lines(said))
        with requesting(lambda: page(DOMAIN), pause_s=0.02) as traffic:
            user.manor(write_project(shop, SHOP, SHOP_SITE, 2), "deploy")
            assert "caddy still listens on port 443" in user.manor(shop, "setup", "--no-behind-proxy", status=1)
        assert traffic.failures == [] and traffic.responses[-1] == f"shop 2 {client} https"
        assert "your proxy has it" in user.manor(shop, "certificate", "list")

        cluster.run("node1", "systemctl", "stop", "own")
        user.manor(shop, "setup", "--no-behind-proxy")
        wait_until(lambda: user.text("node1") == f"shop 2 {client} https", within_s=180, tolerate=NODE_ERRORS)

        with requesting(lambda: user.text("node1"), pause_s=0.02) as traffic:
            blog = write_project(tmp_path / "blog", BLOG, BLOG_SITE, 1, certificate + key)
            assert "port 443 of blog.test" in user.manor(blog, "deploy")
            with requesting(lambda: page("blog.test"), pause_s=0.02) as passed:
                user.manor(write_project(blog, BLOG, BLOG_SITE, 2), "deploy")
            assert passed.failures == [] and page("blog.test") == "blog 2"
            assert "blog.test" not in user.manor(blog, "certificate", "list")
            user.manor(blog, "down", "--yes")
        assert traffic.failures == [] and set(traffic.responses) == {f"shop 2 {client} https"}

        user.manor(shop, "setup", "--behind-proxy")
        cluster.run("node1", "systemctl", "enable", "--now", "nginx")
        assert "Welcome to nginx" in http_get(http.client.HTTPConnection(address, timeout=TIMEOUT_S), "/")


def test_dockers_containers_keep_working_while_manor_moves_in(tmp_path):
    # The node has no mirror, and this machine downloads only the packages of its own release.
    base = docker.debian_13("docker-and-nginx", (*base_image.PACKAGES, *docker.DOCKER, *INGRESS_PACKAGES))
    with bare_nodes(tmp_path, 1, base=base) as user:
        cluster, address = user.cluster, user.cluster.address("node1")
        cluster.run("node1", "systemctl", "disable", "--now", "nginx")

        def page(host, port=80):
            connection = http.client.HTTPConnection(host)
            connection.sock = socket.create_connection((address, port), TIMEOUT_S)
            return http_get(connection, "/").strip()

        def start_proxy(lines=""):
            sites = f"http://old.test {{\nreverse_proxy old:9000\n}}\n{lines.replace(DOMAIN, f'http://{DOMAIN}')}"
            script = "cat > Caddyfile && docker compose up --detach --force-recreate proxy"
            docker.run(cluster, script, (OPTIONS + sites).encode())
            wait_until(lambda: page("old.test") == "old", tolerate=NODE_ERRORS)

        write_caddy(tmp_path / "caddy")
        docker.load_image(cluster, tmp_path / "caddy", "caddy")
        docker.run(cluster, "cat > compose.yaml && docker compose up --detach old", IN_DOCKER.encode())
        start_proxy()
        with socket.create_connection((address, 80)) as probe:
            client = probe.getsockname()[0]
        with requesting(lambda: page("old.test", 9000), pause_s=0.1) as published:
            with requesting(lambda: page("old.test"), pause_s=0.1) as proxied:
                done = user.complete(tmp_path, "setup", "--etc", "etc", "node1")
                shop = write_project(tmp_path / "shop", SHOP, SHOP_SITE, 1)
                user.manor(shop, "deploy")
            assert proxied.failures == [] and set(proxied.responses) == {"old"}

            start_proxy(printed_lines(done.stdout + done.stderr))
            assert page(DOMAIN) == f"shop 1 {client} http"

            docker.run(cluster, "docker compose stop proxy")
            user.manor(shop, "setup", "--no-behind-proxy")
            wait_until(lambda: user.text("node1") == f"shop 1 {client} https", within_s=180, tolerate=NODE_ERRORS)
        assert published.failures == [] and set(published.responses) == {"old"}
