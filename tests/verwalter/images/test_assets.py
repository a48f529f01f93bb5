"""On real nodes, every ingress has the assets of earlier releases, even one that has never seen their images."""

import contextlib
import http.client
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]
COMPOSE = """\
name: shop
services:
  web:
    image: oci:image%d
    command: busybox httpd -f -p 3000 -h /www
    init: true
    expose: [3000]
    x-manor: { domains: [shop.test], %s }
"""


def get(cluster, node, path):
    with contextlib.closing(http.client.HTTPConnection("shop.test")) as connection:
        connection.sock = cluster.connect(node, 80)
        connection.request("GET", path)
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else response.status


def test_a_new_node_and_one_that_was_down_serve_the_assets_of_every_release(tmp_path):
    project = tmp_path / "shop"
    with installed_machines(4) as cluster:
        user = Deployer(cluster, tmp_path / "user", None)

        def deploy(number, setting="assets: '/www/static:/static'"):
            shutil.rmtree(project / f"image{number}", ignore_errors=True)
            files = [(f"www/static/{name}.js", b"%d" % number, 0o644, 0) for name in (number, "same")]
            write_layout(project / f"image{number}", [busybox_layer(), layer(*files)])
            (project / "compose.yaml").write_text(COMPOSE % (number, setting))
            user.manor(project, "deploy")

        def scripts(node):
            return [get(cluster, node, f"/static/{name}.js") for name in (1, 2, 3, 4, "same")]

        project.mkdir()
        user.manor(project, "setup", "node1", "node2", "node3")
        deploy(0, setting="")
        deploy(1)
        deploy(2)
        assert get(cluster, "node1", "/static/0.js") == 404
        assert [scripts(node) for node in ("node1", "node2", "node3")] == [["1", "2", 404, 404, "2"]] * 3

        cluster.kill_node("node3")
        wait_until(lambda: "dead" in user.manor(project, "node", "list"), within_s=180)
        deploy(3)
        deploy(4)
        user.manor(project, "rollback", "--yes")
        cluster.start_node("node3")
        user.manor(project, "setup", "node4")
        for node in cluster.names:
            wait_until(
                lambda node=node: scripts(node) == ["1", "2", "3", "4", "3"],
                f"the assets on {node}",
                within_s=180,
                tolerate=NODE_ERRORS,
            )

        deploy(5, setting="")
        for node in cluster.names:
            wait_until(lambda node=node: scripts(node) == [404, 404, 404, 404, "5"], f"no assets on {node}")


def test_a_wrong_url_path_fails_and_a_deleted_private_file_is_never_public(tmp_path):
    project = tmp_path / "shop"
    with installed_machines(1) as cluster:
        user = Deployer(cluster, tmp_path / "user", None)

        def write(number, path, setting):
            write_layout(project / f"image{number}", [busybox_layer(), layer((f"www/{path}", b"text", 0o644, 0))])
            (project / "compose.yaml").write_text(COMPOSE % (number, setting))

        def statuses_until(deployment):
            while not deployment.done():
                yield get(cluster, "node1", "/private/plan.txt")

        project.mkdir()
        user.manor(project, "setup", "node1")
        write(1, "private/plan.txt", "routes: [{domain: shop.test, path: /private, allow: [192.0.2.1]}]")
        user.manor(project, "deploy")
        write(2, "static/main.js", "assets: '/www/static:/assets'")
        with ThreadPoolExecutor(1) as pool:
            deployment = pool.submit(user.manor, project, "deploy", "--yes", status=1)
            assert {403} <= set(statuses_until(deployment)) <= {403, 404}
        assert "runs, but open pages will lose its assets: it answers /assets/main.js with 404" in deployment.result()

        write(3, "static/main.js", "assets: '/www/static:/static'")
        user.manor(project, "deploy")
        assert get(cluster, "node1", "/private/plan.txt") == 404
