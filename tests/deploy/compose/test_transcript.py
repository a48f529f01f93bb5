"""What a user reads during a first deployment, an update, a crash and a restore, on one real node.

`transcript.txt` has the expected output. After changing a message, rewrite it and read the difference:

    MANOR_REWRITE_TRANSCRIPT=1 .venv/bin/pytest --stage=test-slow tests/deploy/compose/test_transcript.py

It leaves out the lines whose presence depends on the machine or its load. They are still checked for internal names.
"""

import itertools
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.cli.demo.snapshot import installed_tree
from tests.deploy.compose.deployment import bare_nodes, django_project

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1500)]

TRANSCRIPT = Path(__file__).with_name("transcript.txt")
COMPOSE = """\
services:
  web:
    build: .
    command: python shop/serve.py shop.wsgi --bind=0.0.0.0:8000
    restart: unless-stopped
    environment: &settings
      DJANGO_SETTINGS_MODULE: shop.settings
      SECRET_KEY: ${SECRET_KEY}
      DATABASE_URL: postgres://shop:${DB_PASSWORD}@db/shop
    depends_on: {migrate: {condition: service_completed_successfully}}
    x-manor: {domains: ["shop.example.com:8000"]}
  migrate:
    build: .
    command: python manage.py migrate
    environment: *settings
    depends_on: {db: {condition: service_healthy}}
  db:
    image: oci:images/postgres
    restart: unless-stopped
    environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD: "${DB_PASSWORD}"}
    healthcheck: {test: pg_isready -U shop -h 127.0.0.1, start_interval: 1s, start_period: 5m}
    volumes: [data:/var/lib/postgresql/data]
volumes: {data: }
"""
# An error here ends the program before gunicorn logs anything, so its output is always the same.
SERVER = """\
from gunicorn.app.wsgiapp import run
run()
"""
COMMANDS = (
    "manor deploy",
    "sed -i s/not-a-secret/another-key/ .env",
    "manor deploy",
    "sed -i '1i import stripe' shop/serve.py",
    "manor deploy",
    "manor backup enable /var/backups/manor --window off --drill-schedule never",
    "manor backup now",
    "manor exec db psql -U shop -c 'delete from migration_runs'",
    "manor backup restore shop",
    "manor exec db psql -U shop -Atc 'select count(*) from migration_runs'",
)

INTERNAL = re.compile(r"vagga|skopeo|cmd\.|\w-[ab]\.\d|report|majority", re.IGNORECASE)
PROGRESS = re.compile(
    r"waiting for "
    r"|shop: (waits for|rolling back to) "
    r"|(db|web): (starting|not ready yet|failing|restarted) on "
    r"|migrate: running"
    r"|build: (running|ready|.* \(\d+ s\)$)"
    r"|shop: uploading .* to node1: \d+ %"
    r"|shop/data: \w+ing .* \(node1\)$"
)
SERVICE_ROW = re.compile(r"(db|migrate|web): ")
PLACEHOLDERS = {
    r"\d{4}-\d\d-\d\dT[\d:]+Z": "TIME",
    r"\b(\d+[ms] ?)*\d+[ms]\b": "DURATION",
    r"[\d,.]+ [KMGT]iB": "SIZE",
    r"\b[0-9a-f]{8,}\b": "ID",
}


def run(user, project, command):
    """Return what a command prints to a pipe, with its exit status unless that is 0."""
    environ = os.environ | user.environ | {"PATH": f"{user.program.parent}:{os.environ['PATH']}"}
    environ["PYTHONUNBUFFERED"] = "1"  # the two streams then keep their order, as on a terminal
    done = subprocess.run(
        ["sh", "-c", f"{command} 2>&1"], cwd=project, env=environ, input="", stdout=subprocess.PIPE, text=True
    )
    status = f"[exit status {done.returncode}]\n" if done.returncode else ""
    return f"$ {command}\n{done.stdout}{status}"


def normalize(output):
    """Remove what differs between two runs."""
    for number, version in enumerate(dict.fromkeys(re.findall(r"v\d{8}\.\d+", output)), 1):
        output = output.replace(version, f"vYYYYMMDD.{number}")
    for pattern, placeholder in PLACEHOLDERS.items():
        output = re.sub(pattern, placeholder, output)
    # The rollback interrupts a further start of the crashing program, at any point.
    output = re.sub(r"(----- Process .*\n)(    .*\n)*", r"\1", output)
    lines = []
    results = itertools.filterfalse(PROGRESS.match, output.splitlines(keepends=True))
    for are_services, group in itertools.groupby(results, lambda line: bool(SERVICE_ROW.match(line))):
        rows = list(group)
        lines += sorted(set(rows)) if are_services else rows
    return "".join(lines)


def test_a_first_day_reads_as_recorded(tmp_path):
    project = django_project(tmp_path)
    (project / "compose.yaml").write_text(COMPOSE)
    (project / "shop/serve.py").write_text(SERVER)
    with bare_nodes(tmp_path, 1, installed_tree()) as user:
        user.set_up()
        output = "\n".join(run(user, project, command) for command in COMMANDS)
        releases = user.manor(project, "releases")
    print(output)
    if os.environ.get("MANOR_REWRITE_TRANSCRIPT"):
        TRANSCRIPT.write_text(normalize(output))
    assert [line for line in output.splitlines() if INTERNAL.search(line)] == []
    assert normalize(output) == TRANSCRIPT.read_text()
    assert "updated web (SECRET_KEY)" in releases and "another-key" not in releases
