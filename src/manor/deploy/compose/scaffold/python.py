"""Django, Flask and FastAPI applications."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from pathlib import Path
from typing import Any, Final

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name

from manor.deploy.compose.scaffold.application import (
    DATA,
    PORT,
    Application,
    copy_lines,
    install_line,
    json_form,
    quote,
    read_sources,
    read_text,
    search,
)
from manor.deploy.compose.scaffold.databases import has_database_driver
from manor.deploy.compose.scaffold.written_files import PATH, keep_sqlite_files, keep_written_files
from manor.vagga.inputs.applications import NEEDED_LIBRARIES, PythonApplication, find_python_application
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.manifests import parse_toml, strings, table, tables
from manor.vagga.inputs.python_project import LOCK_FILES, PythonInputs

VERSIONS: Final = tuple(f"3.{minor}" for minor in range(15, 7, -1))
_MANIFESTS: Final = (
    *LOCK_FILES, "requirements/production.txt", "requirements/prod.txt", "requirements.txt", "requirements/base.txt",
    "pyproject.toml", "setup.py", "requirements/local.txt", "requirements/dev.txt",
)  # fmt: skip
_PIP: Final = "pip install --no-cache-dir"
_VENV: Final = "ENV VIRTUAL_ENV=/opt/venv PATH=/opt/venv/bin:$PATH"
_SETTING: Final = rf"""(?:BASE_DIR */ *|os\.path\.join\(BASE_DIR, *)?["']{PATH}/?["']\)?,? *(?:}}|#|$)"""


def detect_python(files: ProjectFiles) -> Application | None:
    found = find_python_application(files.root)
    if found is None:
        return None
    places = [str(place) for place in (Path(found.directory), *Path(found.directory).parents)]
    manifest = _find_manifest(files, places)
    is_at_top = found.directory == "." or (manifest is not None and manifest[0] == ".")
    if not is_at_top and (files.exists("package.json") or files.exists("go.mod")):
        return None
    directory = (os.path.dirname(found.directory) or ".") if Path(found.directory).name == "src" else found.directory
    directory = found.directory if found.framework == "Django" else directory
    application = Application(
        description=f"{found.framework} project",
        directory=directory,
        sources=read_sources(files.root, directory, ".py", "alembic.ini"),
        client="python",
        scratch=[],
        # Without this, gunicorn and uvicorn ignore the ingress's X-Forwarded-Proto, and Django rejects forms.
        environment={"FORWARDED_ALLOW_IPS": "*"},
    )
    installation = _install(application, files, manifest, places)
    server = "uvicorn" if found.framework == "FastAPI" else "gunicorn"
    if missing := sorted({server, found.framework.lower()} - application.dependencies):
        installation.append(f"RUN {_PIP} {' '.join(missing)}")
    application.dependencies |= set(missing)

    inside = os.path.normpath(f"/app/{directory}")
    links = keep_written_files(application, files.root, inside)
    if found.framework == "FastAPI":
        command = [server, f"{found.module}:{found.variable}", "--host=0.0.0.0", f"--port={PORT}"]
    else:
        command = [server, _find_wsgi_application(application, found), f"--bind=0.0.0.0:{PORT}", "--threads=4"]
    if found.framework == "Django":
        links += _keep_django_files(application)
        command = _serve_django(application, command)
    if server == "gunicorn" and application.scratch is not None:
        application.scratch.append("/home/app/.gunicorn")  # for its control socket
    application.migration = _find_migration(application, files, found, command[1])

    version = _choose_version(application, files, places, manifest)
    libraries = (NEEDED_LIBRARIES[name][0] for name in application.dependencies & NEEDED_LIBRARIES.keys())
    owned = shlex.join(dict.fromkeys([inside, DATA, *application.volumes.values()]))
    application.dockerfile = [
        "# The full image has the compilers that some packages need.",
        f"FROM python:{version} AS dependencies",
        "WORKDIR /app",
        "RUN python -m venv /opt/venv",
        _VENV,
        *installation,
        "",
        f"FROM python:{version}-slim",
        *install_line(filter(None, libraries)),
        f"RUN useradd --create-home --uid 1000 app && mkdir -p {owned} && chown app {owned}",
        _VENV,
        f"ENV PYTHONUNBUFFERED=1 PYTHONPATH={quote(os.path.normpath(f'/app/{found.directory}'))}",
        f"WORKDIR {quote(inside)}",
        *links,
        "COPY --from=dependencies /opt/venv /opt/venv",
        "COPY --chown=1000:1000 . /app",
        "USER app",
        f"EXPOSE {PORT}",
        f"CMD {json_form(command)}",
    ]
    return application


def _read_pyproject(files: ProjectFiles, directory: str) -> dict[str, Any]:
    path = os.path.normpath(f"{directory}/pyproject.toml")
    return parse_toml(files.text(path), path) if files.exists(path) else {}


def _find_manifest(files: ProjectFiles, places: list[str]) -> tuple[str, str] | None:
    """Return the directory and name of the file that lists the dependencies. A workspace's lock file is at its top."""
    for place, name in [(place, name) for names in (LOCK_FILES, _MANIFESTS) for place in places for name in names]:
        pyproject = _read_pyproject(files, place) if name == "pyproject.toml" else {}
        only_configures_tools = name == "pyproject.toml" and not (
            "project" in pyproject or table(pyproject, "tool", "poetry")
        )
        if files.exists(os.path.normpath(f"{place}/{name}")) and not only_configures_tools:
            return place, name
    return None


def _install(
    application: Application, files: ProjectFiles, manifest: tuple[str, str] | None, places: list[str]
) -> list[str]:
    """Record the dependencies, and return the instructions that install them without the application's own code."""
    if manifest is None:
        remedy = "write requirements.txt, and install it in the Dockerfile"
        application.dockerfile_note("found no list of dependencies", remedy)
        return []
    place, name = manifest
    path = os.path.normpath(f"{place}/{name}")
    inputs, tool = PythonInputs(files), None
    if name.endswith(".txt"):
        inputs.add_requirements(path)
        listed, copied, command = inputs.lines, inputs.paths, f"{_PIP} -r {name}"
    elif name == "setup.py":
        listed, copied, command = re.findall(r"[\"']([\w.-]+)", files.text(path)), [place], f"{_PIP} ."
    else:
        inputs.add_project(path, editable=True)
        home = next((one for one in places if "project" in _read_pyproject(files, one)), place)
        pyproject = _read_pyproject(files, home)
        project, poetry = table(pyproject, "project"), table(pyproject, "tool", "poetry")
        listed = [*strings(project.get("dependencies")), *table(poetry, "dependencies")]
        copied = [*inputs.documents, *filter(files.exists, [os.path.normpath(f"{home}/pyproject.toml")])]
        if name == "uv.lock":
            package = shlex.quote(str(project.get("name", "")))
            member = f" --package {package} --no-install-package {package}" if home != place else ""
            options = "--active --frozen --inexact --no-dev --no-editable --no-install-project --compile-bytecode"
            tool, command = "uv", f"uv sync {options}{member}"
        elif name == "poetry.lock" or (name == "pyproject.toml" and "dependencies" in poetry):
            tool, command = "poetry", "poetry install --only main --no-root --compile"
        else:
            tool, command = "uv", f"uv pip install --compile-bytecode -r {name}"
            listed += re.findall(r'(?m)^name = "(.+)"', files.text(path)) if name == "pylock.toml" else []
    names = (re.match(r"[\w.-]*", line.strip()) for line in listed)
    application.dependencies = {canonicalize_name(found[0]) for found in names if found}
    local = (selected[0].place for selected in inputs.local.values())
    copied = [*copied, *(one for one in local if name.endswith(".txt") or one not in places)]
    return [
        *([f"RUN /usr/local/bin/{_PIP} {tool}"] if tool else []),
        *copy_lines(copied, files.root),
        f"RUN {command}" if place == "." else f"RUN cd {shlex.quote(f'./{place}')} && {command}",
    ]


def _choose_version(
    application: Application, files: ProjectFiles, places: list[str], manifest: tuple[str, str] | None
) -> str:
    """Return the version that the project names, or the newest that it accepts and that its lock has wheels for."""
    for path in (files.root / place / name for place in places for name in (".python-version", "runtime.txt")):
        if named := re.search(r"(?m)^[a-z@-]*(3\.[0-9]+)", read_text(path)):
            return named[1]
    lock = {}
    if manifest and manifest[1] in LOCK_FILES:
        file = os.path.normpath("/".join(manifest))
        lock = parse_toml(files.text(file), file)
    wanted = SpecifierSet()
    for document in (*(_read_pyproject(files, place) for place in places), lock):
        poetry = table(document, "tool", "poetry", "dependencies")
        declared = [table(document, "project").get("requires-python"), document.get("requires-python")]
        for text in strings([*declared, poetry.get("python")]):
            text = re.sub(r"^(?:~|==)?(3\.[0-9]+)(\.[0-9*]+)?$", r"==\1.*", text.strip()).replace("^", ">=")
            with contextlib.suppress(InvalidSpecifier):
                wanted &= text
    accepted = [version for version in VERSIONS if wanted.contains(f"{version}.99")] or [VERSIONS[0]]
    built = accepted
    for package in tables(lock.get("package") or lock.get("packages")):
        wheels = " ".join(strings([package.get("wheels"), package.get("files")]))
        if "manylinux" in wheels and not re.search("-abi3-|-none-", wheels):
            built = [version for version in built if f"-cp{version.replace('.', '')}-" in wheels]
    if not lock and not wanted:
        remedy = "if its packages need another, change the Dockerfile's FROM lines"
        application.dockerfile_note(f"the project names no version of Python, so it gets {accepted[0]}", remedy)
    return (built or accepted)[0]


def _find_wsgi_application(application: Application, found: PythonApplication) -> str:
    modules = {
        ".".join(Path(path).relative_to(found.directory).with_suffix("").parts).removesuffix(".__init__"): text
        for path, text in sorted(application.sources.items(), key=lambda item: item[0].count("/"))
        if Path(path).is_relative_to(found.directory)
    }
    entries = [name for name in modules if name.rpartition(".")[2] == "wsgi"]
    entries += [name for name, text in modules.items() if "." not in name and re.search(r"(?m)^app = \w+_app\(", text)]
    for module in (*entries, *modules.keys() & {found.module}):
        if match := re.search(r"(?m)^(app|application|\w+(?= *= *(?:flask\.)?Flask\()) *[:=]", modules[module]):
            return f"{module}:{match[1]}"
        if match := re.search(r"(?m)^def (create_app|make_app)\(", modules[module]):
            return f"{module}:{match[1]}()"
    remedy = "add a wsgi.py that defines `application`"
    application.dockerfile_note("could not find the WSGI application", remedy)
    return "wsgi:application"


def _keep_django_files(application: Application) -> list[str]:
    """Give uploads a volume, and return the instructions that link SQLite files into one."""
    inside = os.path.normpath(f"/app/{application.directory}")
    for at, match in search(application.sources, rf"^MEDIA_ROOT *= *(?:{_SETTING})?"):
        if match[1]:
            application.keep(os.path.join(inside, match[1]), "media")
            application.upload_settings.add("MEDIA_ROOT")
        else:
            remedy = "mount a volume there in compose.yaml"
            application.note_unsettled("could not tell where uploads are stored", remedy, at)
    if application.sqlite_files:
        return []
    if has_database_driver(application) and any(search(application.sources, r"DATABASE_URL|dj_database_url|env\.db")):
        return []
    named = search(application.sources, rf"""backends\.sqlite3["'],\s*["']NAME["']: *{_SETTING}""")
    return keep_sqlite_files(application, {match[1] for _, match in named})


def _serve_django(application: Application, server: list[str]) -> list[str]:
    """Return the start command, and note the settings that are fixed at their values for development."""
    settings = application.production_sources
    for pattern, problem in {
        r"^DEBUG *= *True": "DEBUG is on, which shows visitors the source and settings",
        r"^ALLOWED_HOSTS *= *\[(?![^\]]*[*(])": "Django refuses requests for other domains than these",
    }.items():
        for at, _ in search(settings, pattern):
            application.note_unsettled(problem, "read it from a variable, and set that in web.env", at)
    if "whitenoise" in application.dependencies and any(search(settings, r"^STATIC_ROOT *=")):
        names = {match[1] for _, match in search(settings, rf"^STATIC_ROOT *= *(?:{_SETTING})?")}
        paths = sorted(os.path.normpath(os.path.join("/app", application.directory, name or "")) for name in names)
        application.has_known_writes = all(names)
        application.scratch = paths if application.has_known_writes else None
        # The settings may need variables that a build lacks, and this keeps COPY the last step.
        return ["sh", "-c", f"python manage.py collectstatic --noinput && exec {shlex.join(server)}"]
    for at, _ in search(settings, r"django\.contrib\.staticfiles[\"']"):
        remedy = "add WhiteNoise and STATIC_ROOT, and run `collectstatic` in the Dockerfile's CMD"
        application.dockerfile_note("found nothing that serves the static files", remedy, at)
    return server


def _find_migration(
    application: Application, files: ProjectFiles, found: PythonApplication, entry: str
) -> dict[str, list[str]]:
    if found.framework == "Django":
        others = r"""["'](?!default\b)(\w+)["']: *\{\s*["']ENGINE["']"""
        for at, match in search(application.production_sources, others):
            remedy = f"if Django manages its tables, add a service like `migrate` with `--database {match[1]}`"
            application.note(f"nothing migrates the database `{match[1]}`", remedy, at)
        return {"command": ["python", "manage.py", "migrate", "--noinput"]}
    home = files.root / application.directory
    if "flask-migrate" in application.dependencies and (home / "migrations/env.py").exists():
        return {"command": ["flask", "--app", entry, "db", "upgrade"]}
    if (home / "alembic.ini").exists() or table(_read_pyproject(files, application.directory), "tool", "alembic"):
        if "alembic" in application.dependencies:
            return {"command": ["alembic", "upgrade", "head"]}
        application.note("Alembic is set up, but is no dependency", "add it, and a service that runs it")
    return {}
