"""Real applications run on three nodes from Compose files written for Docker, and keep their data over an update."""

import contextlib
import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.deploy.compose.applications import orders
from tests.deploy.compose.applications.images import ORDERS_IMAGES, docker_hub, publish_images
from tests.deploy.compose.deployment import Deployer
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.alone("cluster"), pytest.mark.timeout(1500)]

WAIT_S = 300
REQUESTS_PER_S = 5  # more would overload the site on a busy machine
DOMAIN = "orders.test"
BLOG_IMAGES = ("mariadb:1", "mariadb:2", "wordpress:1", "wordpress:2")
NEWER_IMAGES = {"nginx:1.28.0": "nginx:1.28.1", "postgres:17.5": "postgres:17.6", "rabbitmq:4.1.0": "rabbitmq:4.1.1"}


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    with docker_hub(home) as registry, ThreadPoolExecutor(1) as pool, pytest.MonkeyPatch.context() as patch:
        published = pool.submit(publish_images, home, registry, [*BLOG_IMAGES, *ORDERS_IMAGES, *NEWER_IMAGES.values()])
        with installed_machines(3) as cluster:
            deployer = Deployer(cluster, home, trust=None)
            deployer.manor(home, "setup", *cluster.names)
            published.result()
            patch.setenv("HOME", str(home))
            yield deployer
    shutil.rmtree(home)


def checkout(name, directory):
    project = shutil.copytree(Path(__file__).with_name(name), directory / name)
    (project / ".env").write_text("TAG=1\nDB_PASSWORD=not-a-secret\n")
    return project


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def browse(address, cookies, url, *options):
    """Return the body of the response from the node at `address`. Raises OSError if the request fails."""
    curl = ["curl", "-sSL", "--fail-with-body", "-m120", "--noproxy", "*", "--connect-to", f"::{address}:"]
    done = subprocess.run([*curl, "-b", cookies, "-c", cookies, *options, url], capture_output=True, text=True)
    if done.returncode:
        raise OSError(f"{url}: {done.stderr}{done.stdout[-1000:]}")
    return done.stdout


def browsers(user, directory):
    """One `browse` for each node, with shared cookies."""
    return [partial(browse, user.cluster.address(node), directory / "cookies") for node in user.cluster.names]


def form(**fields):
    return [word for name, value in fields.items() for word in ("--data-urlencode", f"{name}={value}")]


def install_wordpress(request, site):
    """Also logs in, and returns the nonce for its API."""
    account = form(user_name="ann", admin_email="ann@example.com", admin_password="secret", admin_password2="secret")
    assert "Success!" in request(f"{site}/wp-admin/install.php?step=2", *form(weblog_title="Notes"), *account)
    return request(
        f"{site}/wp-login.php",
        *form(log="ann", pwd="secret", redirect_to=f"{site}/wp-admin/admin-ajax.php?action=rest-nonce"),
    )


def test_wordpress_keeps_its_posts_and_uploads(user, tmp_path):
    project, site = checkout("blog", tmp_path), "http://localhost:8080"
    manor = partial(user.manor, project)
    request, *_ = on_each_node = browsers(user, tmp_path)

    manor("deploy")
    wait_until(lambda: "Installation" in request(site), "the installer", within_s=WAIT_S, tolerate=NODE_ERRORS)
    assert manor("exec", "db", "mariadb", "-Ne", "select part from blog.imported").split() == ["first", "last"]

    nonce = install_wordpress(request, site)

    def create(kind, *options):
        return json.loads(request(f"{site}/?rest_route=/wp/v2/{kind}", "-H", f"X-WP-Nonce: {nonce}", *options))

    def upload(name, text):
        (tmp_path / name).write_text(text)
        return create("media", "-F", f"file=@{tmp_path / name}")["source_url"]

    post = create("posts", *form(title="Moving day", content="Nothing was left behind.", status="publish"))["link"]
    uploads = {upload("before.txt", "uploaded before the update"): "uploaded before the update"}

    edit(project / ".env", "TAG=1", "TAG=2")
    manor("deploy")
    assert [manor("exec", service, "cat", "/version") for service in ("wordpress", "db")] == ["2", "2"]
    for browser in on_each_node:
        wait_until(
            lambda get=browser: "Nothing was left behind." in get(post),
            "the post",
            within_s=WAIT_S,
            tolerate=NODE_ERRORS,
        )
    uploads[upload("after.txt", "uploaded after it")] = "uploaded after it"  # the login is still valid
    assert {url: request(url) for url in uploads} == uploads


@contextlib.contextmanager
def every_request_served_once(sites, label):
    """Send traffic from before the block until after it, and require that no request fails, repeats or is lost."""
    with orders.traffic(sites, label, REQUESTS_PER_S) as requests:
        time.sleep(1)
        yield
        time.sleep(3)  # old instances may stop after the command
    slowest = max(requests, key=lambda request: request.wait_s)
    started = requests[0].due
    print(f"{label}: {len(requests)} requests; the one at {slowest.due - started:.1f} s took {slowest.wait_s:.1f} s")
    failures = [f"at {request.due - started:.1f} s: {request}" for request in requests if request.error]
    assert not failures, "\n".join([label, *failures])
    assert orders.handled_twice(sites[0]) == []
    assert orders.lost(sites[0], requests) == []


@pytest.mark.soak
def test_django_behind_nginx_serves_every_request_through_changes(user, tmp_path, request):
    project = orders.checkout(tmp_path / "orders")
    edit(project / "compose.yaml", "    ports:", f"    x-manor: {{ domains: [{DOMAIN}] }}\n    ports:")
    for image, rule in (("postgres:17.5", "== node1"), ("nginx:1.28.0", "!= node1")):  # queries cross nodes
        placement = f"deploy: {{ placement: {{ constraints: [node.hostname {rule}] }} }}"
        edit(project / "compose.yaml", f"image: {image}\n", f"image: {image}\n    {placement}\n")
    manor = partial(user.manor, project)
    addresses = [user.cluster.address(node) for node in user.cluster.names]
    sites = [orders.Site(address, port, DOMAIN) for address in addresses for port in (80, orders.PORT)]
    manor("deploy")
    request.addfinalizer(partial(manor, "down", "--volumes", "--yes"))

    with every_request_served_once(sites, "comment"):
        edit(project / "nginx/default.conf", "upstream", "# gunicorn\nupstream")
        manor("deploy")
    assert manor("exec", "nginx", "cat", "/etc/nginx/conf.d/default.conf").startswith("# gunicorn")

    with every_request_served_once(sites, "update"):
        orders.set_version(project, 2)
        edit(project / "nginx/default.conf", "# gunicorn", "# the proxy is replaced during the same update")
        manor("deploy")
        assert {site.version() for site in sites} == {2}

    with every_request_served_once(sites, "rollback"):
        manor("rollback")
        assert {site.version() for site in sites} == {1}

    starts = manor("logs", "web").count("Starting gunicorn")
    with every_request_served_once(sites, "restart"):
        manor("restart", "nginx", "web", "worker")
    assert manor("logs", "web").count("Starting gunicorn") == starts + 1
    wait_until(
        lambda: all(order["shipped_by"] for order in sites[0].orders()),
        "the worker",
        within_s=WAIT_S,
        tolerate=NODE_ERRORS,
    )

    with every_request_served_once(sites, "crash"), orders.crashing(project):
        assert "web exited before it was ready" in manor("deploy", status=1)

    orders.set_version(project, 1)
    edit(project / "compose.yaml", "0.0.0.0:8000", "0.0.0.0:8001")
    error = manor("deploy", status=1)
    assert "8000" in error and "8001" in error
    wait_until(
        lambda: {site.version() for site in sites} == {1}, "the old release", within_s=WAIT_S, tolerate=NODE_ERRORS
    )


def test_django_with_celery_keeps_its_rows_uploads_and_queued_messages(user, tmp_path):
    project = orders.checkout(tmp_path / "orders")
    manor = partial(user.manor, project)
    site, *_ = sites = [orders.Site(user.cluster.address(node)) for node in user.cluster.names]

    def wait_until_shipped(**versions):
        def is_shipped():
            return versions.items() <= {order["item"]: order["shipped_by"] for order in site.orders()}.items()

        wait_until(is_shipped, f"the worker to ship {versions}", within_s=WAIT_S, tolerate=NODE_ERRORS)

    manor("deploy")
    assert {site.version() for site in sites} == {1}
    instances = [instance for service in json.loads(manor("ps", "--json")) for instance in service["instances"]]
    assert len({instance["node"] for instance in instances}) == 1, "the volumes stay together"
    imports = manor("exec", "web", "sh", "-c", "python -v -c 'import celery.app, django.db' 2>&1")
    assert "/django/db/__pycache__/" in imports and "bytecode is stale" not in imports  # the files have their times
    site.order("lamp", with_attachment=True)
    wait_until_shipped(lamp=1)

    unsubscribe = ("celery", "-A", "orders.tasks", "control", "--timeout", "3", "cancel_consumer", "celery")
    wait_until(
        lambda: "OK" in manor("exec", "worker", *unsubscribe, status=None),
        "the worker's reply",
        within_s=WAIT_S,
        tolerate=NODE_ERRORS,
    )
    site.order("desk")  # it stays in the queue until the next worker starts
    for old, new in NEWER_IMAGES.items():
        edit(project / "compose.yaml", old, new)
    orders.set_version(project, 2)
    edit(project / "orders/static/site.css", "version 1", "version 2")
    manor("deploy")
    tags = [manor("exec", service, "cat", "/version") for service in ("nginx", "db", "rabbitmq")]
    assert tags == ["1.28.1", "17.6", "4.1.1"]
    assert {site.version() for site in sites} == {2}
    assert site.request("/static/site.css") == b"/* version 2 */\n"
    assert site.request("/media/lamp") == orders.attachment_of("lamp")
    site.order("chair")
    wait_until_shipped(lamp=1, desk=2, chair=2)
    assert "No migrations to apply" in manor("logs", "migrate").rpartition("Applying orders.0001_initial")[2]
    assert "nothing has changed" in manor("deploy")

    with orders.crashing(project):
        assert "web exited before it was ready" in manor("deploy", status=1)
    assert {site.version() for site in sites} == {2}
