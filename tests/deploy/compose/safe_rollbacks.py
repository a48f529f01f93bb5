"""Bad releases of a Django project with PostgreSQL, a migration and uploads, for real nodes."""

import os
import subprocess
from http.client import HTTPConnection

from tests.deploy.compose.deployment import django_project
from tests.traffic import http_get, requesting

PORT = 8085
COMPOSE = f"""
name: gallery
services:
  web:
    build: .
    user: root
    environment:
      DJANGO_SETTINGS_MODULE: shop.settings
      SECRET_KEY: ${{SECRET_KEY}}
      DATABASE_URL: postgres://shop:${{DB_PASSWORD}}@db/shop
    healthcheck: {{test: "busybox wget -qO- http://127.0.0.1:8000/health", interval: 2s}}
    depends_on: {{db: {{condition: service_healthy}}}}
    ports: ["{PORT}:8000"]
    volumes: [uploads:/uploads]
    x-manor: {{before-deploy: python manage.py migrate}}
  db:
    image: oci:images/postgres
    environment: {{POSTGRES_USER: shop, POSTGRES_PASSWORD: "${{DB_PASSWORD}}"}}
    healthcheck: {{test: pg_isready -U shop -h 127.0.0.1, start_interval: 1s, start_period: 2m}}
    volumes: [data:/var/lib/postgresql/data]
volumes: {{data: , uploads: }}
"""
UNHEALTHY = "urlpatterns[:] = [pattern for pattern in urlpatterns if 'health' not in str(pattern)]\n"
DATA_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunSQL("select 1")]
"""


def deploy_gallery(user, directory):
    project = django_project(directory)
    (project / "compose.yaml").write_text(COMPOSE)
    user.manor(project, "deploy", "--version", "v1")
    return project


def check_an_unhealthy_release_is_rolled_back_unless_it_migrated(user, project):
    with open(project / "shop/urls.py", "a") as file:
        file.write(UNHEALTHY)
    with _load(user) as traffic:
        error = user.manor(project, "deploy", "--version", "v2", status=1)
    assert "the schema and known migration tables of db are unchanged; rows, files and queues were not" in error, error
    # On a busy machine, the two starts may take longer than a request waits.
    assert [failure for failure in traffic.failures if failure.waited_s < 25] == []

    (project / "shop/migrations/0002_fill.py").write_text(DATA_MIGRATION)
    command = [user.program, "deploy", "--version", "v3"]
    options = {"cwd": project, "env": os.environ | user.environ, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, text=True, **options) as deployment:
        try:
            assert any(
                "because the schema or migration history of db has changed" in line for line in deployment.stdout
            )
        finally:
            deployment.kill()
    rollback = subprocess.run([user.program, "rollback"], text=True, check=True, **options)
    assert "the schema or migration history of db has changed since v1" in rollback.stdout


def _load(user):
    """Keep requesting the health page. A request may wait for longer than a pause holds it."""
    address = user.cluster.address(user.cluster.names[0])
    return requesting(lambda: http_get(HTTPConnection(address, PORT, timeout=120), "/health"), pause_s=0.1)
