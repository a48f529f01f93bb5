"""Choose the database servers that an application needs, and the values that lead it to them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Final

from msgspec import Struct

from manor.deploy.compose.scaffold.application import DATA, MOVE_TO_DATA, Application, json_form, search
from manor.deploy.compose.scaffold.variables import Variable

LOGIN: Final = "app"
_CHOSEN_FILE: Final = f"{DATA}/app.db"
_SQL: Final = "DATABASE|DB|SQL"
_PARTS: Final = {
    "url": "URL|URI|DSN|SOURCE|CONN(?:ECTION)?_?STRING",
    "host": "HOST|HOSTNAME|SERVER",
    "port": "PORT",
    "user": "USER|USERNAME",
    "password": "PASSWORD|PASS",
    "name": "NAME|DB|DATABASE|DBNAME",
}
SQLITE_SUFFIX: Final = "(?:db|sqlite3?)"
_SQLITE_NAME: Final = rf"""(?<![\w.-])(?!django\.)((?<=/)[\w.-]+\.{SQLITE_SUFFIX}$|[\w.-]+\.{SQLITE_SUFFIX}(?=["'`]))"""


class Server(Struct, frozen=True, kw_only=True):
    """A kind of database server.

    Attributes:
        drivers: the packages that connect to it, each with its scheme in SQLAlchemy if that is not `scheme`.
        prefixes: a pattern for the start of the variables that an application reads its address from.
        passwords: the variables of its image that take a password. The first is for the application's login.
    """

    title: str
    service: str
    image: str
    port: int
    data: str
    check: str
    scheme: str
    drivers: Mapping[str, str]
    prefixes: str
    environment: Mapping[str, str] = {}
    passwords: tuple[str, ...] = ()


SERVERS: Final = (
    Server(
        title="PostgreSQL",
        service="db",
        image="postgres:18",
        port=5432,
        data="/var/lib/postgresql",
        check=f"pg_isready -h 127.0.0.1 -U {LOGIN}",
        scheme="postgresql",
        drivers={"asyncpg": "+asyncpg", "psycopg": "+psycopg", "psycopg-binary": "+psycopg", "pg8000": "+pg8000"}
        | dict.fromkeys(("psycopg2", "psycopg2-binary"), "+psycopg2")
        | dict.fromkeys(("pg", "postgres", "pg-promise", "@prisma/adapter-pg"), "")
        | dict.fromkeys(("github.com/lib/pq", "github.com/jackc/pgx", "gorm.io/driver/postgres"), ""),
        prefixes=f"{_SQL}|POSTGRES|POSTGRESQL|PG",
        environment={"POSTGRES_USER": LOGIN, "POSTGRES_DB": LOGIN},
        passwords=("POSTGRES_PASSWORD",),
    ),
    Server(
        title="MySQL",
        service="db",
        image="mysql:8.4",
        port=3306,
        data="/var/lib/mysql",
        check="mysqladmin ping -h 127.0.0.1",
        scheme="mysql",
        drivers={"aiomysql": "+aiomysql", "asyncmy": "+asyncmy", "pymysql": "+pymysql"}
        | {"mysql-connector-python": "+mysqlconnector"}
        | dict.fromkeys(("mysqlclient", "mysql2", "github.com/go-sql-driver/mysql", "gorm.io/driver/mysql"), ""),
        prefixes=f"{_SQL}|MYSQL",
        environment={"MYSQL_USER": LOGIN, "MYSQL_DATABASE": LOGIN},
        passwords=("MYSQL_PASSWORD", "MYSQL_ROOT_PASSWORD"),
    ),
    Server(
        title="MongoDB",
        service="db",
        image="mongo:8",
        port=27017,
        data="/data/db",
        check="mongosh --quiet --host db --eval 'db.runCommand({ping: 1})'",
        scheme="mongodb",
        drivers=dict.fromkeys(("pymongo", "motor", "beanie", "mongoose", "mongodb", "go.mongodb.org/mongo-driver"), ""),
        prefixes="DATABASE|DB|MONGO|MONGODB",
        environment={"MONGO_INITDB_ROOT_USERNAME": LOGIN},
        passwords=("MONGO_INITDB_ROOT_PASSWORD",),
    ),
    Server(
        title="Redis",
        service="redis",
        image="redis:8",
        port=6379,
        data="/data",
        check="redis-cli ping | grep -q PONG",
        scheme="redis",
        drivers=dict.fromkeys(("redis", "django-redis", "rq", "ioredis", "bullmq", "github.com/redis/go-redis"), ""),
        prefixes="REDIS|CELERY_BROKER",
    ),
)


class Connection(Struct, frozen=True):
    """A server, and which part of its address each of the application's variables takes."""

    server: Server
    parts: dict[str, str]


def find_connections(application: Application, variables: Mapping[str, Variable]) -> list[Connection]:
    """Return the servers that the application has a driver for, and whose address it reads from variables."""
    named = " ".join(f"{one.default} {one.example}" for one in variables.values())
    named += "".join(f" {match[1]}:" for _, match in search(application.sources, r'^ *provider *= *"(\w+)"'))
    has_prisma = "@prisma/client" in application.dependencies
    is_named = {server.title: re.search(rf"\b{server.scheme[:8]}[\w+]*:", named) is not None for server in SERVERS}
    connections: dict[str, Connection] = {}
    for server in sorted(SERVERS, key=lambda server: not is_named[server.title]):
        is_prismas = has_prisma and is_named[server.title] and server.service == "db"
        if not (is_prismas or application.dependencies & server.drivers.keys()):
            continue
        parts = _find_parts(server.prefixes, variables)
        if server.service in connections:
            message = f"found a driver for {server.title} too, and chose {connections[server.service].server.title}"
            application.note(message, "change compose.yaml if that is wrong")
        elif {"url", "host"}.isdisjoint(parts.values()):
            message = f"found a driver for {server.title}, but no variable with its address, so it gets no service"
            application.note(message, f"read {'REDIS' if server.service == 'redis' else 'DATABASE'}_URL in the code")
        else:
            connections[server.service] = Connection(server, parts)
    return list(connections.values())


def connection_values(
    application: Application, connection: Connection, variables: Mapping[str, Variable], password: str
) -> dict[str, str]:
    server = connection.server
    values = {"host": server.service, "port": str(server.port)}
    values |= {"user": LOGIN, "password": password, "name": LOGIN} if server.passwords else {}
    return {
        name: _url(application, server, variables[name], password) if part == "url" else values[part]
        for name, part in connection.parts.items()
        if part == "url" or part in values
    }


def has_database_driver(application: Application) -> bool:
    return any(application.dependencies & server.drivers.keys() for server in SERVERS if server.passwords)


def place_sqlite(application: Application, variables: Mapping[str, Variable]) -> dict[str, str]:
    """Give an SQLite database a volume, and return the variables that lead there."""
    at, _ = next(search(application.sources, "(?i)sqlite"), (None, None))
    if at is None and not any("sqlite" in name for name in application.dependencies):
        return {}
    values = {} if application.sqlite_files else _sqlite_variables(application, variables)
    # The user of a project's own image may be unable to write to a new volume.
    if values and application.dockerfile:
        application.sqlite_files.append(_CHOSEN_FILE)
        application.keep(DATA, "data")
    _note_committed_databases(application, is_chosen=bool(values))
    for place in _find_unkept_files(application, at, is_chosen=bool(values)):
        message = "could not tell how to put the SQLite file into a volume, without which it cannot last"
        application.note_unsettled(message, MOVE_TO_DATA, place)
    return values if application.sqlite_files else {}


def _sqlite_variables(application: Application, variables: Mapping[str, Variable]) -> dict[str, str]:
    """Return the values that lead the application's variables to a file in the volume."""
    scheme = "file:" if application.dependencies & {"@prisma/client", "@libsql/client"} else ""
    if application.client == "python":
        scheme = next((url[0] for _, url in search(application.sources, r"sqlite(\+\w+)?:///")), "sqlite:///")
    urls = (name for name, part in _find_parts(_SQL, variables).items() if part == "url")
    paths = (name for name in variables if re.fullmatch(rf"({_SQL}|SQLITE)_(PATH|FILE)", name))
    return dict.fromkeys(urls, f"{scheme}{_CHOSEN_FILE}") | dict.fromkeys(paths, _CHOSEN_FILE)


def _find_unkept_files(application: Application, first_use: str | None, *, is_chosen: bool) -> list[str | None]:
    """Return the places in the source that use an SQLite file which has no volume."""
    kept = {PurePosixPath(place).name for place in application.sqlite_files}
    names = search(application.production_sources, _SQLITE_NAME)
    others = {at: match[1] for at, match in names if match[1] not in kept}
    if not kept:
        return [*others] or [first_use]
    is_variables_default = is_chosen and len(set(others.values())) == 1
    return [] if is_variables_default else [*others]


def _note_committed_databases(application: Application, *, is_chosen: bool) -> None:
    """Say how to fill the new volume. That is not done unasked, since the rows may be a developer's test accounts."""
    places = {PurePosixPath(place).name: place for place in application.sqlite_files}
    for file in map(PurePosixPath, application.committed_databases):
        if is_chosen or not places or file.name in places:
            seed = f"first-{file.stem}.db"  # .dockerignore may have the file's own name
            place = _CHOSEN_FILE if is_chosen else places.get(file.name, f"{DATA}/{file.name}")
            copy = f"COPY --chown=1000:1000 {json_form([seed, place])}"
            remedy = f"to start with its rows, copy it to {seed}, and end the Dockerfile with `{copy}`"
            application.note_unsettled("a new volume would start without this committed database", remedy, str(file))


def _find_parts(prefixes: str, variables: Mapping[str, Variable]) -> dict[str, str]:
    return {
        name: part
        for name in variables
        for part, suffixes in _PARTS.items()
        if re.fullmatch(rf"(?:(?!TEST|SHADOW)[A-Z]+_)?(?:{prefixes})_?(?:{suffixes})", name)
    }


def _url(application: Application, server: Server, variable: Variable, password: str) -> str:
    address = f"{server.service}:{server.port}"
    if not server.passwords:
        return f"{server.scheme}://{address}/0"
    is_go = any("/" in name and "." in name for name in application.dependencies & server.drivers.keys())
    if is_go and server.scheme == "mysql":
        return f"{LOGIN}:{password}@tcp({address})/{LOGIN}?parseTime=true"
    scheme = server.scheme
    if shown := re.match(rf"{scheme[:8]}\w*\+(?!srv)\w+(?=://)", variable.default or variable.example):
        scheme = shown[0]
    elif application.dependencies & {"sqlalchemy", "sqlmodel", "flask-sqlalchemy"}:
        scheme += next((dialect for name, dialect in server.drivers.items() if name in application.dependencies), "")
    query = "?authSource=admin" if scheme == "mongodb" else "?sslmode=disable" if is_go else ""
    return f"{scheme}://{LOGIN}:{password}@{address}/{LOGIN}{query}"
