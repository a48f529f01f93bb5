"""A Django shop with PostgreSQL and uploads on a real node, and its customers. The benchmark uses it too."""

import shutil
from http.client import HTTPConnection

from tests.deploy.compose.deployment import django_project
from tests.deploy.compose.stand_in_images import files_layer, write_postgres
from tests.lithos.stand_ins.images import unpacked_packages
from tests.traffic import http_get, requesting

PORT = 8000
DUMP_PROGRAMS = ("usr/lib/postgresql/*/bin/pg_dump", "usr/lib/postgresql/*/bin/pg_restore")
COMPOSE = """\
services:
  web:
    build: .
    user: root
    environment: &settings
      DJANGO_SETTINGS_MODULE: shop.settings
      SECRET_KEY: ${SECRET_KEY}
      DATABASE_URL: postgres://shop:${DB_PASSWORD}@db/shop
    healthcheck: { test: "busybox wget -qO- http://127.0.0.1:8000/health", start_interval: 1s, start_period: 15s }
    depends_on: { db: { condition: service_healthy } }
    ports: ["8000:8000"]
    volumes: [uploads:/uploads]
    x-manor: { before-deploy: python manage.py migrate }
  worker: { build: ., command: python -m shop.worker, environment: *settings }
  cleanup: { build: ., command: "true", x-manor: { schedule: 17 3 1 1 * } }
  db:
    image: oci:images/postgres
    environment: { POSTGRES_USER: shop, POSTGRES_PASSWORD: "${DB_PASSWORD}" }
    healthcheck: { test: pg_isready -U shop, start_interval: 1s, start_period: 2m }
    volumes: [data:/var/lib/postgresql/data]
volumes: { data: , uploads: }
x-manor: { rehearse: "${REHEARSE:-false}", update: { watch: "off" } }
"""
URLS = """\
from pathlib import Path

from django.db import connection
from django.http import HttpResponse
from django.urls import path


def order(request):
    with connection.cursor() as cursor:
        cursor.execute("insert into shop_order (email, total) values ('new@example.com', 1) returning id")
        [number] = cursor.fetchone()
    Path(f"/uploads/{number}").write_text("receipt")
    return HttpResponse(str(number))


def health(request):
    with connection.cursor() as cursor:
        cursor.execute("select COLUMNS from shop_order limit 1")
    return HttpResponse()


urlpatterns = [path("order", order), path("health", health)]
"""
MIGRATION = """\
from django.db import migrations, models

{code}

class Migration(migrations.Migration):
    dependencies = [("shop", "{previous}")]
    operations = [{operations}]
"""
ORDERS = """migrations.CreateModel("Order", [
    ("id", models.BigAutoField(primary_key=True)),
    ("email", models.CharField(max_length=99, db_index=True)),
    ("total", models.IntegerField()),
    ("note", models.TextField(null=True)),
])"""
FILL = """insert into shop_order (email, total, note)
select n % 900 || '@example.com', n, case when n % 10 > 0 then repeat(md5(n::text), 5) end
from generate_series(1, {rows}) as n"""


class Shop:
    """The project in a directory, and the user who deploys it."""

    def __init__(self, user, directory):
        self.user = user
        self.path = django_project(directory)
        # This image has the programs to which the benchmark compares a rehearsal.
        shutil.rmtree(self.path / "images/postgres")
        write_postgres(self.path / "images/postgres", files_layer(unpacked_packages(), *DUMP_PROGRAMS))
        (self.path / "compose.yaml").write_text(COMPOSE)
        self._migrations = ["0001_initial"]
        self.write_release(ORDERS)
        self.keep_release()

    def write_release(self, operations, *, code="", columns="note"):
        """Write the next migration, in place of one that was not kept. The health check reads `columns`."""
        text = MIGRATION.format(code=code, previous=self._migrations[-1], operations=operations)
        (self.path / f"shop/migrations/{self._next_migration}.py").write_text(text)
        (self.path / "shop/urls.py").write_text(URLS.replace("COLUMNS", columns))

    def keep_release(self):
        self._migrations.append(self._next_migration)

    @property
    def _next_migration(self):
        return f"{len(self._migrations) + 1:04}_step"

    def manor(self, *words, status=0):
        """Run a command, and return all that it has printed."""
        done = self.user.complete(self.path, *words, status=status)
        return done.stdout + done.stderr

    def sql(self, statement):
        return self.user.manor(self.path, "exec", "-T", "db", "psql", "-U", "shop", "-Atc", statement).strip()

    def customers(self):
        """Place orders. The context yields the `Traffic`."""
        address = self.user.cluster.address(self.user.cluster.names[0])
        return requesting(lambda: http_get(HTTPConnection(address, PORT, timeout=60), "/order"), pause_s=0.05)
