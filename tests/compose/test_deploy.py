"""`manor deploy` with a Compose file on real nodes, from the first release to removing a service."""

import re
import shutil
from functools import partial

import pytest

from manor.demo.wait import wait_until
from tests.compose.deployment import DOMAIN, bare_nodes, django_project, set_version
from tests.vagga.oci_images import busybox_layer, write_layout

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.alone("cluster"), pytest.mark.timeout(1500)]

PASSWORD = "p@{x} $y\n"
FILES = {
    ".env": f"PASSWORD='{PASSWORD}'\n",
    "app/Dockerfile": 'FROM oci:busybox\nCOPY page /www/index.html\nWORKDIR /www\nCMD ["busybox", "httpd", "-f"]\n',
    "app/page": "first",
    "public/logo": "logo",
    "compose.yaml": """
name: wiki
services:
  web:
    build: app
    user: "1000"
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
    healthcheck: {test: "busybox wget -O /dev/null http://127.0.0.1:$$PORT/starts"}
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


def checkout(directory):
    for name, text in FILES.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    write_layout(directory / "busybox", [busybox_layer()], Cmd=["sh"])
    return directory


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    with bare_nodes(tmp_path_factory.mktemp("home"), 3) as deployer:
        deployer.set_up()
        yield deployer


@pytest.mark.case("svc-01")
@pytest.mark.case("svc-02")
@pytest.mark.case("svc-03")
def test_django_is_served_over_https_and_updated_without_a_failed_request(user, tmp_path):
    project = django_project(tmp_path)
    manor = partial(user.manor, project)
    output = manor("deploy")
    assert "5 of 5 ready" in output and f"://{DOMAIN}" in output
    first, *others = user.wait_for_version(1)
    assert (first["url"], first["migration_runs"], others) == (f"https://{DOMAIN}/", 1, [first, first])

    worker = project / "shop/worker.py"
    working = worker.read_text()
    with user.load() as (pages, errors):
        set_version(project, 2)
        worker.write_text("raise SystemExit('the queue is misconfigured')")
        error = manor("deploy", status=1)
        assert "rolled back" in error and "the queue is misconfigured" in error
        user.wait_for_version(1)

        set_version(project, 3)
        worker.write_text(working)
        manor("deploy")
        assert user.wait_for_version(3)[0] == first | {"version": 3, "migration_runs": 3}  # the same database process
    print(f"{len(errors)} requests failed, {len(pages)} succeeded")
    assert pages and errors == []
    assert manor("exec", "db", "psql", "-U", "shop", "-Atc", "select count(*) from migration_runs") == "3\n"
    assert "Starting gunicorn" in manor("logs", "web")


@pytest.mark.case("svc-13")
def test_only_what_changed_is_replaced_from_any_checkout(user, tmp_path):
    project = checkout(tmp_path / "laptop")

    def manor(*words, **options):
        return user.manor(project, *words, **options)

    def serves(url, text):
        wait_until(url, lambda: manor("run", "wiki", "fetch", f"http://{url}", status=None) == text, within_s=90)

    assert "3 of 3 ready" in manor("deploy", "--profile", "extra")
    serves("web/", "first")
    serves("web/static/logo", "logo")
    serves("web/secret", PASSWORD)
    output = manor("deploy")
    assert "no longer in compose.yaml: extra" in output and "nothing has changed" in output
    (project / "app/page").write_text("second")
    assert re.findall(r"would build and send (\S+),", manor("deploy", "--dry-run")) == ["wiki-web"]

    shutil.rmtree(project)
    project = checkout(tmp_path / "ci")  # no build cache, and none of the ciphertexts
    (project / "app/page").write_text("second")
    assert "2 of 2 ready" in manor("deploy", "--remove-orphans")
    serves("web/", "second")

    _, *parts = re.split(r"(?m)^--- # (\S+)\n", manor("deploy", "--show"))
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        (project / name).write_text(text)
    (project / "compose.yaml").unlink()
    assert "nothing has changed" in manor("deploy")

    assert "3 of 3 ready" in manor("deploy", "--rollback")
    serves("web/", "first")
    serves("db:5432/starts", PASSWORD)  # started once
