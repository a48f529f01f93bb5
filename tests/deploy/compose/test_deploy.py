"""`manor deploy` with a Compose file on real nodes, from the first release to removing a service."""

import json
import re
import shutil
import subprocess
from functools import partial

import pytest

from manor.vagga.image_store.location import find_store
from tests.cli.demo.snapshot import installed_tree
from tests.deploy.compose.bad_releases import deploy_good_release, fail_half_of_the_requests
from tests.deploy.compose.deployment import DOMAIN, bare_nodes, django_project, set_version
from tests.deploy.compose.safe_rollbacks import (
    check_an_unhealthy_release_is_rolled_back_unless_it_migrated,
    deploy_gallery,
)
from tests.docs.previews import follow_preview_guide
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1500)]

PASSWORD = "p@{x} $y\n"
FILES = {
    ".env": f"PASSWORD='{PASSWORD}'\nTITLE=live\n",
    "app/Dockerfile": 'FROM oci:busybox\nCOPY page /www/index.html\nWORKDIR /www\nCMD ["busybox", "httpd", "-f"]\n',
    "app/page": "first",
    "public/logo": "logo",
    "compose.yaml": """
name: wiki
services:
  web:
    build: app
    user: "1000"
    environment: {TITLE: "${TITLE:-dev}"}
    read_only: true
    expose: [80]
    volumes: ["./public:/www/static:ro"]
    secrets: [{source: password, target: /www/secret}]
    depends_on: {db: {condition: service_healthy}}
    stop_grace_period: 1s
    x-manor: {before-deploy: "busybox wget -O /dev/null http://database:5432/starts"}
  db:
    image: oci:busybox
    hostname: database
    working_dir: /data
    command: sh -c 'printf %s "$$PASSWORD" >> starts; exec busybox httpd -f -p 5432'
    environment: {PASSWORD: , PORT: 5432}
    expose: [5432]
    healthcheck: {test: "busybox wget -O /dev/null http://127.0.0.1:$$PORT/starts", interval: 1s, retries: 60}
    volumes: [data:/data]
  fetch:
    image: oci:busybox
    entrypoint: busybox wget -qO-
    x-manor: {schedule: "0 0 29 2 *"}
  extra: {image: oci:busybox, command: busybox sleep 9999, profiles: [extra]}
volumes: {data: }
secrets: {password: {environment: PASSWORD}}
""",
}
NOTES = """
services:
  web:
    deploy: {mode: global}
    x-manor: {domains: [notes.example.com]}
  store:
    image: oci:busybox
    command: sh -c 'echo started >> /data/log; exec busybox httpd -f -h /data'
    ports: ["8001:80"]
    volumes: [pages:/data]
volumes:
  pages: {x-manor: {backup: {schedule: every 10s, service: store, command: busybox tar c -C /data .}}}
"""
ROUTES = """
services:
  web:
    x-manor:
      routes: [{domain: shop.example.com, port: 8000, path: /health, hsts: true, basic-auth: {ann: "${DB_PASSWORD}"}}]
"""
CHAT = """
name: chat
services:
  web:
    image: oci:busybox
    command: sh -c 'busybox mkdir -p cgi-bin; echo "$$WHO" >cgi-bin/who; busybox chmod +x */who; exec busybox httpd -f'
    environment: {WHO: "#!/bin/sh\\necho; echo $$(busybox hostname) $$REMOTE_ADDR"}
    working_dir: /www
    stop_grace_period: 1s
    deploy: {mode: global}
    ports: [{published: 8002, target: 80, mode: host}]
    x-manor: {routes: [{domain: chat.test, sticky: true}]}
"""


def checkout(directory):
    for name, text in FILES.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    write_layout(directory / "busybox", [busybox_layer()], Cmd=["sh"])
    return directory


def curl(user, node, url, *options):
    """The body of the response from that node's ingress; None if the request fails."""
    command = [
        "curl",
        "-sfkL",
        "-m60",
        "--noproxy",
        "*",
        "--connect-to",
        f"::{user.cluster.address(node)}:",
        *options,
        url,
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    return None if done.returncode else done.stdout


def upgrade_nginx(cluster, node):
    """Replace its executable as a package upgrade does, and wait until the ingress runs the new one."""
    replace = 'cp "$0" "$0.new"; mv "$0.new" "$0"; dpkg-trigger --by-package nginx --no-await "$0"'
    cluster.run(node, "sh", "-ec", f"{replace}; dpkg --triggers-only -a", "/usr/sbin/nginx")
    running = ("sh", "-c", "readlink /proc/$(cat /run/manor-ingress/nginx.pid)/exe")
    wait_until(
        lambda: cluster.run(node, *running) == "/usr/sbin/nginx\n", "the new nginx", within_s=90, tolerate=NODE_ERRORS
    )


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    with bare_nodes(tmp_path_factory.mktemp("home"), 3, base=installed_tree()) as deployer:
        deployer.set_up()
        yield deployer


@pytest.mark.smoke
def test_django_is_served_over_https_and_updated_without_a_failed_request(user, tmp_path):
    project = django_project(tmp_path)
    manor = partial(user.manor, project)
    output = manor("deploy")
    assert "5 of 5 ready" in output and f"://{DOMAIN}" in output
    first, *others = user.wait_for_version(1)
    assert (first["url"], first["migration_runs"], others) == (f"https://{DOMAIN}/", 1, [first, first])

    worker = project / "shop/worker.py"
    working = worker.read_text()
    with user.load() as traffic:
        set_version(project, 2)
        worker.write_text("raise SystemExit('the queue is misconfigured')")
        error = manor("deploy", status=1)
        assert "rolled back" in error and "the queue is misconfigured" in error
        user.wait_for_version(1)

        upgrade_nginx(user.cluster, "node2")
        set_version(project, 3)
        worker.write_text(working)
        (release,) = re.findall(r"shop: (\S+), 5 of 5 ready", manor("deploy"))
        assert {user.page(node)["version"] for node in [*user.cluster.names] * 4} == {3}
        assert user.wait_for_version(3)[0] == first | {"version": 3, "migration_runs": 3}  # the same database process
    print(f"{len(traffic.failures)} requests failed, {len(traffic.responses)} succeeded")
    assert traffic.responses and traffic.failures == []
    assert manor("exec", "db", "psql", "-U", "shop", "-Atc", "select count(*) from migration_runs") == "3\n"
    assert "Starting gunicorn" in manor("logs", "web")
    assert curl(user, "node2", f"https://{DOMAIN}/health", "--write-out", "%{http_version}") == "2"
    query = ("cantal", "query", f'manor_ingress_requests_total{{version="{release}"}}')
    wait_until(
        lambda: user.page("node2") and "node2" in user.cluster.run("node2", *query),
        "metrics",
        within_s=90,
        tolerate=NODE_ERRORS,
    )
    check_routes_and_maintenance(user, project)


def check_routes_and_maintenance(user, project):
    manor = partial(user.manor, project)

    def every_node_responds(path, expected, *options):
        summary = ("--no-fail", "-o/dev/null", "-w%{http_code} %header{strict-transport-security}", *options)
        for node in user.cluster.names:
            request = partial(curl, user, node, f"https://{DOMAIN}{path}", *summary)
            wait_until(
                lambda get=request: get() == expected,
                f"{expected} for {path} on {node}",
                within_s=90,
                tolerate=NODE_ERRORS,
            )

    (project / "routes.yaml").write_text(ROUTES)
    manor("deploy", "-f", "compose.yaml", "-f", "routes.yaml")
    every_node_responds("/health", "401 max-age=31536000")
    every_node_responds("/health", "200 max-age=31536000", "-uann:nor-this")
    every_node_responds("/", "200 ")

    (project / "maintenance.html").write_text("Back soon")
    manor("maintenance", "on")
    assert curl(user, "node1", f"https://{DOMAIN}/", "--no-fail") == "Back soon"
    every_node_responds("/", "503 ")
    manor("maintenance", "off")
    every_node_responds("/", "200 ")


def test_only_what_changed_is_replaced_from_any_checkout(user, tmp_path):
    project = checkout(tmp_path / "laptop")

    def manor(*words, **options):
        return user.manor(project, *words, **options)

    def serves(url, text):
        wait_until(
            lambda: manor("run", "wiki", "fetch", f"http://{url}", status=None) == text,
            url,
            within_s=90,
            tolerate=NODE_ERRORS,
        )

    assert "3 of 3 ready" in manor("deploy", "--profile", "extra")
    serves("web/", "first")
    serves("web/static/logo", "logo")
    serves("web/secret", PASSWORD)
    assert user.get_through_tunnel("wiki/db:5432", "/starts") == PASSWORD
    output = manor("deploy")
    assert "in no profile that --profile selects: extra" in output and "nothing has changed" in output
    (project / "app/page").write_text("second")
    assert re.findall(r"would replace (\S+)", manor("deploy", "--dry-run")) == ["web"]

    shutil.rmtree(project)
    project = checkout(tmp_path / "ci")  # no build cache, and none of the ciphertexts
    (project / ".vagga").mkdir()  # the cache that the native files below use too
    (project / "app/page").write_text("second")
    (project / "ci.env").write_text(f"PASSWORD='{PASSWORD}'\n")
    assert "nothing was deployed" in manor("deploy", "--env-file", "ci.env", status=1)
    assert "took TITLE from .env" in manor("deploy", "--dry-run", "--env-file", "ci.env", status=1)
    assert "2 of 2 ready" in manor("deploy", "--remove-orphans")
    serves("web/", "second")
    assert manor("run", "--rm", "extra", "busybox", "wget", "-qO-", "http://web/") == "second"  # not deployed any more
    assert manor("run", "db", "busybox", "cat", "starts") == PASSWORD
    assert manor("stop", "web") == "wiki/web: stopped\n"
    assert any("web was stopped" in line for line in user.warnings(project, "deploy"))
    assert manor("start") == "wiki/web: 1 of 1 ready\n"
    assert [one["result"] for one in json.loads(manor("releases", "--json"))] == ["current", "replaced"]

    _, *parts = re.split(r"(?m)^--- # (\S+)\n", manor("deploy", "--show"))
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        (project / name).write_text(text)
    (project / "compose.yaml").unlink()
    assert "nothing has changed" in manor("deploy")

    assert "3 of 3 ready" in manor("rollback")
    serves("web/", "first")
    serves("db:5432/starts", PASSWORD)  # started once

    assert manor("kill", "wiki/db") == "wiki/db: killed\n"
    manor("run", "--no-deps", "wiki/web", "busybox", "true")
    assert manor("ps", "-q", "--status", "stopped") == "db\n"
    assert manor("wait", "wiki/db") == "wiki/db: stopped\n"
    retried = "for i in $(busybox seq 90); do busybox wget -qO- http://db:5432/starts && break; busybox sleep 1; done"
    assert manor("run", "wiki/web", "busybox", "sh", "-c", retried).endswith(PASSWORD * 2)  # its route may come later
    assert "wiki/data is deleted" in manor("down", "-p", "wiki", "-v", "--yes")
    wait_until(
        lambda: "wiki" not in manor("volumes") + manor("status", status=None),
        "its removal",
        within_s=90,
        tolerate=NODE_ERRORS,
    )


def test_releases_that_fail_after_their_start_are_rolled_back(user, tmp_path):
    crashing, flaky = (deploy_good_release(user, tmp_path, name) for name in ("crashing", "flaky"))
    user.manor(crashing, "deploy", status=None)  # on a busy machine, it crashes during the update
    assert re.search(r"was rolled back: app failed \d+ of \d+ requests", fail_half_of_the_requests(user, flaky)[0])

    def rolled_back(project):
        bad, good = json.loads(user.manor(project, "releases", "--json"))
        return good["result"] == "current" and bad

    for project in (flaky, crashing):
        bad = wait_until(partial(rolled_back, project), "the rollback", within_s=180, tolerate=NODE_ERRORS)
        assert (bad["result"], bad["verdict"]["outcome"]) == ("failed", "rolled back")
        assert bad["changes"] == [{"service": "app", "kind": "updated", "detail": "BAD"}]
        user.manor(project, "down", "--yes")


def test_an_unhealthy_release_with_uploads_is_rolled_back_unless_it_migrated(user, tmp_path):
    project = deploy_gallery(user, tmp_path)
    check_an_unhealthy_release_is_rolled_back_unless_it_migrated(user, project)
    user.manor(project, "down", "-v", "--yes")


def nodes_without_volumes(manor):
    """A drain leaves global services beside a volume, and an earlier test may have left one."""
    return [node["name"] for node in json.loads(manor("node", "list", "--json")) if not node["volumes"]]


def test_a_completed_global_service_does_not_run_again_after_a_drain(user, tmp_path):
    manor = partial(user.manor, checkout(tmp_path))
    seed = "{image: 'oci:busybox', command: busybox true, restart: 'no', deploy: {mode: global}}"
    (tmp_path / "compose.yaml").write_text(f"name: seeded\nservices: {{seed: {seed}}}")
    manor("deploy")
    wait_until(
        lambda: manor("ps", "--instances").count("completed") == 3, "the runs", within_s=90, tolerate=NODE_ERRORS
    )
    node = nodes_without_volumes(manor)[-1]
    manor("node", "drain", node)
    manor("node", "activate", node)
    manor("deploy")  # it waits for every instance that is wanted
    instances = manor("ps", "--instances")
    assert instances.count("completed") == 2 and node not in instances
    manor("down", "--yes")


def test_a_session_stays_on_its_instance_and_host_mode_keeps_the_address(user, tmp_path):
    manor = partial(user.manor, checkout(tmp_path))
    (tmp_path / "compose.yaml").write_text(CHAT)
    (warning,) = user.warnings(tmp_path, "deploy")
    assert "chat.test has no certificate yet, so only http://chat.test works: it does not resolve in DNS" in warning
    nodes = user.cluster.names

    def instances_of(browser):
        jar = ("-b", tmp_path / browser, "-c", tmp_path / browser)
        return {curl(user, node, "http://chat.test/cgi-bin/who", *jar).split()[0] for node in [*nodes] * 3}

    def direct(node):
        return curl(user, node, "http://chat.test:8002/cgi-bin/who", "-w%{local_ip}").split()

    for node in nodes:
        responses = [direct(node) for _ in range(5)]
        assert all(client in seen for _, seen, client in responses), responses
    sessions = {browser: instances_of(browser) for browser in "abcdefgh"}
    assert {len(instances) for instances in sessions.values()} == {1}
    node = next(node for node in nodes_without_volumes(manor) if {direct(node)[0]} in sessions.values())
    lost = {direct(node)[0]}

    manor("node", "drain", node)
    moved = {browser: instances_of(browser) for browser in sessions}
    manor("node", "activate", node)
    assert all(len(instances - lost) == len(instances) == 1 for instances in moved.values()), (lost, moved)
    assert all(moved[browser] == before for browser, before in sessions.items() if before != lost), (sessions, moved)
    manor("deploy")
    assert {browser: instances_of(browser) for browser in sessions} == moved
    manor("down", "--yes")


def test_installation_steps_precede_the_first_deployment_and_end_with_down(user, tmp_path):
    pytest.register_assert_rewrite("tests.deploy.compose.installation")
    from tests.deploy.compose.installation import install_forum

    install_forum(user, tmp_path, curl)


def test_ci_deploys_and_deletes_a_preview_without_root(user, tmp_path):
    follow_preview_guide(user.cluster, user.directory, tmp_path)


def test_a_new_project_gets_edge_nodes_and_backups_and_outlives_a_node(user, tmp_path):
    """This kills a node, so it comes last."""
    project, cluster = checkout(tmp_path) / "app", user.cluster
    (tmp_path / "compose.yaml").unlink()
    (tmp_path / "busybox").rename(project / "busybox")
    (project / "Dockerfile").write_text(FILES["app/Dockerfile"] + "EXPOSE 80\n")
    manor = partial(user.manor, project)

    def serves(node, url, text):
        wait_until(lambda: curl(user, node, url) == text, f"{url} on {node}", within_s=180, tolerate=NODE_ERRORS)

    def backed_up():
        (volume,) = (one for one in json.loads(manor("volumes", "--json")) if one["name"] == "app/pages")
        return any(one["hosts"][1:] for one in volume["backups"]) and volume["node"]

    manor("init")
    assert "settle the warnings" in manor("deploy", status=1)
    compose = project / "compose.yaml"
    compose.write_text(re.sub(r"x-unsettled: .*\n", "", compose.read_text()))
    manor("deploy")
    serves("node1", "http://any:8000", "first")
    assert re.search(r"compose.yaml:\d+:\d+: port 8000 is taken: app/web", manor("deploy", "-p", "copy", status=1))
    assert (find_store(project) / "app-web").exists() and not (find_store(project) / "copy-web").exists()
    assert not (project / ".vagga").exists()

    (project / "page").write_text("second")
    for command, page in (("deploy", "second"), ("rollback", "first")):
        manor(command)
        assert {curl(user, node, "http://any:8000") for node in [*cluster.names] * 4} == {page}, "at once"
    (project / "page").write_text("first")

    (project / "notes.yaml").write_text(NOTES)
    files = "-f", "compose.yaml", "-f", "notes.yaml"
    manor("deploy", *files)
    holder = wait_until(backed_up, "a backup on two nodes", within_s=180, tolerate=NODE_ERRORS)
    refusal = manor("deploy", *files, "--backup", status=1)
    assert f"not enabled on {holder}" in refusal and "build:" not in refusal
    edge, other = (name for name in cluster.names if name != holder)
    cluster.run(edge, "sh", "-ec", 'mkdir -p "$0"; echo "edge: true" > "$0/labels.yaml"', "/etc/verwalter/machine")
    with open(user.directory / "etc/verwalter/verwalter.yaml", "a") as settings:
        settings.write("ingress: {label: edge}\n")
    user.set_up()
    serves(other, "http://any:8000", None)

    cluster.kill_node(holder)
    urls = ["http://notes.example.com", "http://any:8000"] * 6
    assert [curl(user, edge, url) for url in urls] == ["first"] * len(urls)
    wait_until(
        lambda: f"{holder} (dead)" in manor("volumes", status=None),
        "the node is dead",
        within_s=180,
        tolerate=NODE_ERRORS,
    )
    manor("volumes", "save", "pages", "backup.tar", "--last-backup")
    manor("volumes", "load", "pages", "backup.tar", "--node", other, "--yes")
    serves(edge, "http://any:8001/log", "started\n" * 2)
