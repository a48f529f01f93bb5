"""The shop of `shop.py` with each row in both MariaDB and SQLite, which have increments instead of a stream."""

from tests.deploy.compose.applications.images import write_mariadb
from tests.deploy.compose.stand_in_images import python_layers
from tests.restores.shop import API, WEB, Shop
from tests.vagga.oci_images import layer

COMPOSE = f"""\
x-client: &client
  image: oci:images/mariadb
  entrypoint: [busybox, env]
  command: [busybox, httpd, -f, -p, "80", -h, /www]
  init: true
  restart: always
  tmpfs: [/var/lib/mysql]
  environment: {{ MYSQL_PWD: "${{PASSWORD}}", CODE: "${{CODE}}" }}
  depends_on: {{ db: {{ condition: service_healthy }} }}
services:
  db:
    image: oci:images/mariadb
    restart: always
    environment: {{ MARIADB_DATABASE: shop, MARIADB_USER: shop, MARIADB_PASSWORD: "${{PASSWORD}}" }}
    healthcheck: {{ test: mariadb-admin -h 127.0.0.1 ping, interval: 1s, retries: 120 }}
    volumes: [mariadb:/var/lib/mysql]
  web:
    <<: *client
    ports: ["{WEB}:80"]
    volumes: [sqlite:/data, uploads:/uploads]
    x-manor: {{ before-deploy: [/bin/sh, -e, /migrate] }}
  api:
    <<: *client
    ports: ["{API}:80"]
    volumes: [sqlite:/data]
volumes: {{ mariadb: , sqlite: , uploads: }}
x-manor: {{ update: {{ watch: "off", max-wait: 2m }} }}
"""
SQL = b"""#!/usr/bin/python -IS
import sqlite3, subprocess, sys
database = sqlite3.connect("/data/shop.db", isolation_level=None, timeout=60)
database.execute("pragma journal_mode = wal")
for statement in sys.argv[1:]:
    rows = "".join("|".join(map(str, row)) + "\\n" for row in database.execute(statement))
    others = subprocess.check_output(["mariadb", "-hdb", "-ushop", "shop", "-Ne", statement], text=True)
    if rows != others.replace("\\t", "|"):
        sys.exit(f"SQLite has {rows!r}, and MariaDB {others!r}")
    print(rows, end="")
"""
MIGRATE = b"""
sql "create table if not exists orders (id int, amount int)" "create table if not exists versions (version int)"
[ "$CODE" = 1 ] || sql "update orders set amount = 0" "alter table orders add column since_$CODE int"
sql "insert into versions values ($CODE)"
"""
ORDER = b"""#!/bin/sh -e
if [ -d /uploads ]; then
    echo picture > "/uploads/$QUERY_STRING"
    sql "insert into orders (id, amount) values ($QUERY_STRING, 7)"
fi
schema=$(sql "select max(version) from versions")
printf 'Content-Type: text/plain\\r\\n\\r\\n%s %s' "$CODE" "$schema"
"""


class MariaDbAndSqliteShop(Shop):
    """Every query fails unless both databases give the same rows."""

    volumes = ("shop/mariadb", "shop/sqlite", "shop/uploads")
    rows_command = ("web", "sql", "select id, amount from orders order by id")

    @staticmethod
    def write_project(project):
        scripts = {"usr/bin/sql": SQL, "migrate": MIGRATE, "www/cgi-bin/order": ORDER}
        own = layer(*((name, text, 0o755, 0) for name, text in scripts.items()))
        _busybox, *python = python_layers()
        write_mariadb(project / "images/mariadb", *python, own)
        (project / "compose.yaml").write_text(COMPOSE)
