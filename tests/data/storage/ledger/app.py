"""`POST /STORE/ENTRY` stores an entry and returns its position. `GET /STORE` lists the entries."""

import contextlib
import json
import sqlite3
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

UPLOADS = Path("/data/uploads")
FILE_LOCK = threading.Lock()
KEYS = {"sqlite": "integer", "postgres": "serial", "mariadb": "integer auto_increment"}


def connect(store):
    if store == "postgres":
        import psycopg

        return psycopg.connect(host=store, user="ledger", password="ledger", connect_timeout=3)
    if store == "mariadb":
        import pymysql

        return pymysql.connect(host=store, user="ledger", password="ledger", database="ledger", connect_timeout=3)
    return sqlite3.connect("/data/ledger.db")


def execute(store, statement):
    with contextlib.closing(connect(store)) as connection:
        cursor = connection.cursor()
        cursor.execute(f"create table if not exists entries (position {KEYS[store]} primary key, entry bigint)")
        cursor.execute(statement)
        values = [value for (value,) in cursor.fetchall()]
        connection.commit()
        return values


def add(store, entry):
    if store != "uploads":
        return execute(store, f"insert into entries (entry) values ({entry}) returning position")[0]
    with FILE_LOCK:
        (UPLOADS / str(entry)).write_text(f"{entry}\n" * 100)  # like most programs, without fsync
        return len(list(UPLOADS.iterdir()))


def entries(store):
    if store != "uploads":
        return execute(store, "select entry from entries")
    return [int(file.name) for file in UPLOADS.iterdir() if file.read_text() == f"{file.name}\n" * 100]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond(entries(self.path[1:]) if self.path != "/" else "up")

    def do_POST(self):
        _, store, entry = self.path.split("/")
        self.respond(add(store, int(entry)))

    def respond(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


UPLOADS.mkdir(exist_ok=True)
ThreadingHTTPServer(("", 8000), Handler).serve_forever()
