"""Detect the application in a directory, and return the files with which Docker and manor run it."""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from manor.config.errors import ManorError, visible
from manor.config.findings import Finding
from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.parser.dotenv import parse_env
from manor.deploy.compose.parser.model import Data, Diagnostics
from manor.deploy.compose.scaffold.application import PORT, Application, read_text, search
from manor.deploy.compose.scaffold.databases import (
    Server,
    connection_values,
    find_connections,
    place_sqlite,
)
from manor.deploy.compose.scaffold.go import detect_go
from manor.deploy.compose.scaffold.health import TIMING, health_check
from manor.deploy.compose.scaffold.ignore_files import ignore_lines
from manor.deploy.compose.scaffold.node import detect_node
from manor.deploy.compose.scaffold.own_dockerfile import find_own_dockerfile, use_own_dockerfile
from manor.deploy.compose.scaffold.python import detect_python
from manor.deploy.compose.scaffold.settings import Settings, choose_settings, format_env_file, new_secret
from manor.deploy.compose.scaffold.sites import detect_static_site
from manor.deploy.compose.scaffold.variables import find_variables
from manor.deploy.compose.scaffold.written_files import guard_other_writes
from manor.deploy.compose.yaml_output import dump
from manor.vagga.inputs.applications import source_files
from manor.vagga.inputs.file_digests import ProjectFiles

COMPOSE_FILE: Final = "compose.yaml"
_HEADER: Final = "# `manor up` or `docker compose up` runs this on your machine, and `manor deploy` on the cluster.\n"
_VOLUMES_COMMENT: Final = "# Files that `web` writes need one of its `volumes` to outlast a deployment.\n"
_UNSETTLED: Final = "x-unsettled: ${UNSETTLED:?settle the warnings above this line, and delete it}\n"
_QUEUES: Final = {"celery", "rq", "dramatiq", "huey", "arq", "bull", "bullmq", "github.com/hibiken/asynq"}


class Scaffold(Struct, frozen=True):
    """What `manor init` writes.

    Attributes:
        additions: the text to append to each ignore file.
        private_files, files: the text of each new file. The first have secrets.
    """

    description: str
    additions: dict[str, str]
    private_files: dict[str, str]
    files: dict[str, str]
    notes: list[Finding]


def generate(root: Path) -> Scaffold:
    """Read the project, and change nothing. Raises ManorError for an unknown kind of project."""
    application = _detect(root)
    variables = find_variables(root, application)
    connections = find_connections(application, variables)
    servers = [connection.server for connection in connections]

    # The project's `.env` is left alone: it has the values for development, and git may track it.
    env_files: dict[str, Settings] = {}
    known: dict[str, str] = {}
    for connection in connections:
        server, file = connection.server, f"{connection.server.service}.env"
        stored = _read_env(root, file)
        passwords = {name: stored.get(name) or new_secret() for name in server.passwords}
        env_files |= {file: Settings(private=passwords)} if passwords else {}
        known |= connection_values(application, connection, variables, next(iter(passwords.values()), ""))
    if "db.env" not in env_files:
        known |= place_sqlite(application, variables)
    settings = choose_settings(application, variables, known)
    env_files |= {"web.env": settings} if format_env_file(settings) else {}
    _review_migration(application, has_database="db.env" in env_files or bool(application.sqlite_files))
    _note_other_programs(root, application)
    guard_other_writes(application)
    _note_written_secrets(application)

    is_new = application.dockerfile and not (root / "Dockerfile").is_file()
    files = {"Dockerfile": "\n".join([*application.dockerfile, ""])} if is_new else {}
    files[COMPOSE_FILE] = _format_compose_file(application, servers, settings, env_files)
    additions = {name: "\n".join([*lines, ""]) for name, lines in ignore_lines(root, application, [*env_files]).items()}
    parts = [server.title for server in servers] + ["SQLite"] * bool(application.sqlite_files)
    description = ", ".join([application.description, *parts, *["migrations"] * bool(application.migration)])
    private_files = _new_env_files(root, application, env_files)
    notes = [*application.dockerfile_notes, *application.notes, *application.unsettled]
    return Scaffold(description, additions, private_files, files, notes)


def _detect(root: Path) -> Application:
    files = ProjectFiles(root.resolve())
    detectors = (detect_python, detect_go, detect_node, detect_static_site)
    try:
        found = next(filter(None, (detect(files) for detect in detectors)), None)
    except ManorError as error:
        # A project's own Dockerfile may not even use the manifest that could not be read.
        if find_own_dockerfile(root, ".") is None:
            raise ManorError(str(error)) from None
        found = None
    file = find_own_dockerfile(root, found.directory if found else ".")
    # More is known of a Dockerfile that is still as an earlier run wrote it.
    if file and not (found and read_text(root / file).splitlines() == found.dockerfile):
        return use_own_dockerfile(root, file, found)
    if found is None:
        kinds = "Django, Flask, FastAPI or Go program, `start` script, Vite site or index.html"
        raise ManorError(f"found no {kinds} here; add a Dockerfile")
    return found


def _read_env(root: Path, file: str) -> dict[str, str]:
    return parse_env(read_text(root / file), file, {}, Diagnostics())


def _new_env_files(root: Path, application: Application, env_files: Mapping[str, Settings]) -> dict[str, str]:
    """Return the env files that do not exist yet. One that exists stays, because a database may have its password."""
    new = {}
    tracked = tracked_files(root) if env_files else []
    for file, settings in env_files.items():
        if file in tracked:
            raise ManorError(f"git tracks {file}, which is to hold secrets; rename it, or run `git rm --cached {file}`")
        if not os.path.lexists(root / file):
            new[file] = format_env_file(settings)
            continue
        stored = _read_env(root, file)
        needed = [*settings.private, *(variable.name for variable in settings.missing)]
        if lacking := [name for name in needed if name not in stored]:
            application.note(f"this file was kept, and lacks {', '.join(lacking)}", "add what is missing", file)
    return new


def _review_migration(application: Application, *, has_database: bool) -> None:
    if application.migration and not has_database:
        [command] = application.migration.values()
        message = f"could not tell which database `{' '.join(command)}` migrates, so nothing runs it"
        application.note_unsettled(message, "give the database a place, and add the command as `x-manor.before-deploy`")
        application.migration = {}
    elif has_database and not application.migration and application.dockerfile:
        remedy = "if the application does not create its own tables, create them once with `manor run web COMMAND`"
        application.note("found no command that migrates the database", remedy)


def _note_written_secrets(application: Application) -> None:
    pattern = r"""\b(?:SECRET_KEY["'\]]*|secret_key) *= *b?["']|\bsession\(\{[^}]{0,200}\bsecret: *["']"""
    for at, _ in search(application.production_sources, pattern):
        message = "the secret key is in the source, so git and the image have it"
        application.note(message, "read it from a variable, and set that in web.env", at)


def _note_other_programs(root: Path, application: Application) -> None:
    processes = list(search({"Procfile": read_text(root / "Procfile")}, r"^(?!web:)([\w-]+):"))
    for at, match in processes:
        application.note(f"nothing runs the process `{match[1]}`", "add a service like `web` with its command", at)
    for queue in () if processes else sorted(application.dependencies & _QUEUES):
        application.note(f"could not tell how to start a worker of {queue}", "add a service like `web` for it")
    if application.client != "node" and application.sources and application.dockerfile:
        for path in map(str, source_files(root, "package.json")):
            if re.search(r'"build" *:', read_text(root / path)):
                application.note("nothing runs this `build` script", "add a stage for it to the Dockerfile", path)


def _format_compose_file(
    application: Application, servers: list[Server], settings: Settings, env_files: Mapping[str, Settings]
) -> str:
    build = {"context": ".", **application.build, "secrets": [*application.build_secrets]}
    shared = {
        "build": "." if _without_empty(build) == {"context": "."} else _without_empty(build),
        "env_file": "web.env" if "web.env" in env_files else None,
        "environment": settings.public,
        "volumes": [f"{name}:{path}" for name, path in application.volumes.items()],
        "depends_on": {server.service: {"condition": "service_healthy"} for server in servers},
    }
    web: Data = copy.deepcopy(shared) | application.service
    web["ports"] = [f"{application.port if application.port >= 1024 else PORT}:{application.port}"]
    services = {"web": web | {"healthcheck": health_check(application), "restart": "unless-stopped"}}
    if application.migration:
        web["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}
        services["migrate"] = shared | application.migration
    for server in servers:
        services[server.service] = {
            "image": server.image,
            "env_file": f"{server.service}.env" if server.passwords else None,
            "environment": dict(server.environment),
            "volumes": [f"{server.service}:{server.data}"],
            "healthcheck": {"test": server.check, **TIMING},
            "restart": "unless-stopped",
        }
    document = {
        "services": {name: _without_empty(service) for name, service in services.items()},
        "volumes": {name: {} for name in (*application.volumes, *(server.service for server in servers))},
        "secrets": {name: {"file": file} for name, file in application.build_secrets.items()},
    }
    comments = [
        f"# {file} is not in git, and sets {', '.join(names)}.\n"
        for file, one in env_files.items()
        if (names := [*one.private, *(variable.name for variable in one.missing)])
    ]
    comments += [_VOLUMES_COMMENT] * bool(application.sources)
    comments += [f"# {visible(str(note))}\n" for note in application.unsettled]
    comments += [_UNSETTLED] * bool(application.unsettled)
    return "".join([_HEADER, *comments, dump(_escaped(_without_empty(document)))])


def _without_empty(keys: Data) -> Data:
    return {key: value for key, value in keys.items() if value}


def _escaped(value: Any) -> Any:
    """Return a document in which Compose substitutes nothing."""
    if isinstance(value, dict):
        return {key: _escaped(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_escaped(item) for item in value]
    return value.replace("$", "$$") if isinstance(value, str) else value
