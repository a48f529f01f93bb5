"""`manor up` with real rootless containers."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import urllib.request
from pathlib import Path

import pytest

from tests.vagga.conftest import own_network, project, users_project  # noqa: F401
from tests.vagga.oci_images import busybox_layer, layer, write_layout
from tests.vagga.projects import VAGGA, processes_in
from tests.waiting import wait_until

# ruff: noqa: F811

COMPOSE = """\
services:
  db:
    image: oci:image
    user: app
    command: |
      sh -c 'trap "echo stopped > /dev/stderr; exit 0" QUIT
      touch /new/file && echo run >> /data/rows; sleep 0.5; busybox httpd -h /data; touch /dev/shm/ready
      while :; do sleep 0.1; done'
    stop_signal: SIGQUIT
    stop_grace_period: 2m
    volumes: ["data:/data", "/new"]
    healthcheck: { test: "test -e /dev/shm/ready", start_interval: 100ms, start_period: 2m }
  web:
    image: oci:image
    command: busybox httpd -f -h /app
    ports: ["8000:80"]
    secrets: [token]
    depends_on: { db: { condition: service_healthy } }
    x-manor: { before-deploy: "echo $$(busybox wget -qO- http://db/rows) $$(cat /run/secrets/token)" }
volumes: { data: }
secrets: { token: { environment: TOKEN } }
"""


@pytest.fixture
def prepare(own_network):
    def prepare(project, text):
        project.network, project.settings = own_network, "{}"
        files = layer(("data/", b"", 0o700, 999), ("data/rows", b"seed\n", 0o600, 999))
        write_layout(project.root / "image", [busybox_layer(), files])
        project.write("compose.yaml", text)
        return project

    return prepare


def command(project, *words):
    return [str(VAGGA.with_name("manor")) if word == str(VAGGA) else word for word in project.words(*words)]


def manor(project, *words):
    options = {"cwd": project.root, "env": project.environment(), "capture_output": True, "text": True}
    return project.in_network(lambda: subprocess.run(command(project, *words), timeout=280, **options))


def page(project):
    with contextlib.suppress(OSError):
        return project.in_network(lambda: urllib.request.urlopen("http://127.0.0.1:8000/", timeout=60).read().decode())


@contextlib.contextmanager
def up(project):
    """Run `manor up` on a terminal until its page is served, and press Ctrl-C afterwards. Yields the log file."""
    log, (keyboard, terminal) = project.home / "log", os.openpty()
    with open(log, "w") as output:
        options = {"cwd": project.root, "env": project.environment(), "stdout": output, "stderr": output}
        words = ["setsid", "--ctty", *command(project, "up")]
        process = project.in_network(lambda: subprocess.Popen(words, stdin=terminal, **options))
    try:
        wait_until(lambda: process.poll() is not None or page(project), within_s=200)
        assert process.poll() is None, log.read_text()
        yield log
        os.write(keyboard, b"\x03")
        assert process.wait(200) == 130, log.read_text()
    finally:
        process.kill()
        process.wait()
        os.close(keyboard)
        os.close(terminal)


@pytest.mark.system
def test_services_run_without_root_and_keep_their_data(users_project, prepare):
    project = prepare(users_project, COMPOSE)
    project.write("compose.override.yaml", 'services: { web: { volumes: [".:/app"] } }')
    project.write(".env", "TOKEN=secret")
    project.write("index.html", "one")
    with up(project) as log:
        assert page(project) == "one"
        project.write("index.html", "two")
        assert page(project) == "two"
        assert "already running" in manor(project, "up", "--remove-volumes").stderr
    assert "web:before | seed run secret\n" in log.read_text()
    assert log.read_text().splitlines()[-3:] == [
        "manor up: web exited with status 137",
        "db         | stopped",
        "manor up: db exited with status 0",
    ]
    [store] = project.home.glob(".cache/vagga/projects/*")
    assert not (project.root / ".vagga").exists()
    assert processes_in(project.root) == [] and os.listdir(store / ".transient") == []
    with up(project) as log:
        assert "seed run run secret" in log.read_text()
    assert manor(project, "up", "--remove-volumes").returncode == 0
    assert os.listdir(project.home / ".local/share/manor/volumes") == [".project.lock"]


@pytest.mark.system
@pytest.mark.slow
def test_a_project_runs_in_the_background_until_down(project, prepare):
    prepare(project, COMPOSE.replace("    secrets: [token]\n", "").replace(" $$(cat /run/secrets/token)", ""))
    project.write("compose.override.yaml", 'services: { web: { volumes: [".:/app"] } }')
    project.write("index.html", "one")
    try:
        started = manor(project, "up", "--wait", "--build")
        assert started.returncode == 0, started.stderr
        assert started.stderr.count("waiting for web to start") == 1
        wait_until(lambda: page(project) == "one")
        states = {service["service"]: service["state"] for service in json.loads(manor(project, "ps", "--json").stdout)}
        assert states == {"db": "running", "web": "running", "web:before": "completed"}
        assert manor(project, "logs", "--local", "--tail", "1", "web:before").stdout == "web:before | seed run\n"
        assert "`manor down --local`" in manor(project, "up").stderr
        assert manor(project, "up", "-d", "--force-recreate").returncode == 0
        wait_until(lambda: manor(project, "logs", "--no-log-prefix", "web:before").stdout == "seed run\nseed run run\n")
        assert "confirm it with --yes" in manor(project, "down", "-v").stderr
    finally:
        stopped = manor(project, "down", "--local", "-v", "--yes")
    assert stopped.returncode == 0, stopped.stderr
    assert page(project) is None and not list(project.home.glob(".local/share/manor/volumes/*/data"))
    project.write("compose.override.yaml", "services: { db: { command: busybox false } }")
    failed = manor(project, "up", "-d")
    assert failed.returncode == 1 and "db is not healthy" in failed.stderr


@pytest.mark.system
@pytest.mark.slow
def test_another_up_keeps_the_services_that_run(project, prepare):
    text = """\
        x-service: &service
          image: oci:image
          command: sh -c 'echo $$HOSTNAME >> /out/starts; exec busybox httpd -f'
          volumes: ["./out:/out", { type: volume, source: data, target: /data, volume: { subpath: part } }]
          healthcheck: &check { test: busybox nc 127.0.0.1 80, interval: 200ms, retries: 300 }
        services:
          db: { <<: *service, hostname: db, profiles: [db] }
          web:
            <<: *service
            hostname: web
            ports: ["8000:80"]
            secrets: [{ source: token, target: /index.html }]
            healthcheck: { <<: *check, test: busybox nc db 80 && busybox nc 127.0.0.1 80 }
          worker: { <<: *service, hostname: worker, depends_on: { web: { condition: service_healthy, restart: true } } }
          proxy: { <<: *service, hostname: proxy, depends_on: { job: { condition: service_completed_successfully } } }
          job: { <<: *service, command: sh -c 'echo job >> /out/starts' }
          broken: { image: "oci:missing", profiles: [broken] }
          typo: { image: "oci:image", command: missing, profiles: [typo] }
        secrets: { token: { file: token } }
        volumes: { data: }
    """
    prepare(project, text)

    def tokens_in(directory):
        with contextlib.suppress(FileNotFoundError):  # it is being deleted
            return [file.read_bytes() for file in directory.iterdir() if file.is_file() and file.stat().st_size == 1]

    def started_by(*words):
        starts = project.write("out/starts", "")
        result = manor(project, "up", "--wait", *words)
        assert result.returncode == 0, result.stderr
        return sorted(starts.read_text().split())

    try:
        project.write("token", "a")
        assert manor(project, "up", "-d", "web").returncode == 0
        wait_until(lambda: page(project) == "a")
        assert started_by("--profile", "db") == ["db", "job", "proxy", "worker"]  # web is healthy once it reaches db
        for name, cause in (("broken", "manor up: broken: "), ("typo", "`missing` cannot be started")):
            failed = manor(project, "up", "-d", "--profile", name, name)
            assert failed.returncode == 1 and cause in failed.stderr, failed.stderr
        project.write("compose.yaml", text.replace("8000:80", "8001:80"))
        with project.in_network(lambda: socket.create_server(("127.0.0.1", 8001))):
            assert "Address already in use" in manor(project, "up", "-d").stderr
        assert page(project) == "a"
        project.write("compose.yaml", text)
        project.write("token", "b")
        assert started_by() == ["job", "web", "worker"]
        assert page(project) == "b"
        state = project.home / ".local/state/manor/up/project/state.json"
        scratch = Path(json.loads(state.read_text())["scratch"])
        wait_until(lambda: tokens_in(scratch) == [b"b"])
        project.write("compose.yaml", text.replace("  proxy: {", "  # proxy: {"))
        assert started_by("--force-recreate", "worker") == ["worker"]
        listed = json.loads(manor(project, "ps", "--json").stdout)
        assert [one["service"] for one in listed if one["state"] == "running"] == ["db", "web", "worker"]
        project.write("compose.yaml", text.replace("{ data: }", "{ data: { driver_opts: { o: bind, device: out } } }"))
        assert started_by("web") == ["web"]
        state.write_text(state.read_text().replace('"protocol"', '"unknown"'))  # as an older manor wrote it
        assert started_by("--profile", "db", "db") == ["db", "web", "worker"]
    finally:
        manor(project, "down", "--local")


@pytest.mark.system
@pytest.mark.slow
def test_restart_policies_and_failed_dependencies(project, prepare):
    prepare(
        project,
        """\
        services:
          flaky: { image: "oci:image", command: "sh -c 'pwd; exit 3'", working_dir: /new, restart: "on-failure:2" }
          db: { image: "oci:image", command: busybox sleep 600, healthcheck: { test: exit 1, interval: 10ms } }
          web: { image: "oci:image", command: busybox echo ran, depends_on: { db: { condition: service_healthy } } }
    """,
    )
    result = manor(project, "up", "flaky")
    assert (result.returncode, result.stdout) == (1, "flaky | /new\n" * 3), result.stderr
    result = manor(project, "up", "web")
    assert (result.returncode, result.stdout) == (1, "") and "cannot start web: db is not healthy" in result.stderr


@pytest.mark.system
def test_a_read_only_service_writes_only_to_its_mounts(project, prepare):
    prepare(
        project,
        """\
        services:
          open: &open
            image: oci:image
            command: [sh, -c, "for d in /bin /data /scratch; do busybox touch $$d/new 2>/dev/null && echo $$d; done"]
            volumes: ["data:/data"]
            tmpfs: [/scratch]
          closed: { <<: *open, read_only: true }
        volumes: { data: }
    """,
    )
    result = manor(project, "up")
    assert sorted(" ".join(line.split()) for line in result.stdout.splitlines()) == [
        *("closed | /data", "closed | /scratch"),
        *("open | /bin", "open | /data", "open | /scratch"),
    ], result.stderr
    assert "warning" not in result.stderr


@pytest.mark.system
def test_mistakes_are_reported_together_before_anything_is_built(project, prepare):
    prepare(
        project,
        f"""\
        services:
          web:
            image: oci:image
            privileged: true
            volumes: ["{project.home}:/home"]
            ports: ["8000:80"]
    """,
    )
    with project.in_network(lambda: socket.create_server(("127.0.0.1", 8000))):
        lines = manor(project, "up").stderr.splitlines()
    assert [line.split(":")[1] for line in lines] == ["4", "5", "6"] and project.roots == []
    assert "`external-volumes" in lines[1] and "Address already in use" in lines[2]


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.skipif(not os.access("/dev/net/tun", os.W_OK), reason="slirp4netns needs /dev/net/tun")
def test_a_service_reaches_other_machines_and_the_host(project, prepare):
    script = "for host in 192.0.2.1 host.docker.internal; do busybox wget -qO- http://$$host:8000/; done"
    prepare(project, f"services: {{ client: {{ image: 'oci:image', command: [sh, -c, '{script}'] }} }}")
    project.write("index.html", "outside\n")
    serve = f"ip address add 192.0.2.1/32 dev lo && exec {shutil.which('busybox')} httpd -f -p 8000"
    with project.in_network(lambda: subprocess.Popen(serve, shell=True, cwd=project.root)) as server:
        try:
            wait_until(lambda: project.answers(8000))
            result = manor(project, "up")
        finally:
            server.kill()
    assert (result.returncode, result.stdout) == (0, "client | outside\n" * 2), result.stderr
