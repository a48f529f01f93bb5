"""`_new`: a vagga.yaml for a project that has none, by what lies there."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final

NEEDED_LIBRARIES: Final = {  # Python packages that are compiled -> packages to run, packages to build
    "psycopg2": ("libpq5", "libpq-dev"),
    "psycopg": ("libpq5", "libpq-dev"),
    "mysqlclient": ("libmariadb3", "libmariadb-dev pkg-config"),
    "lxml": ("libxslt1.1", "libxslt1-dev"),
    "uwsgi": ("", "libpcre3-dev"),
}

PLAIN: Final = """\
# What this project needs to run. `vagga` lists what can be done here; `vagga COMMAND` does it.
containers:
  main:
    setup:
    - !Debian bookworm
    - !Install [python3]          # packages of the distribution
    # - !Sh make install          # whatever else there is to do; /work is this directory

commands:
  shell: !Command
    description: A shell in the container
    container: main
    run: [/bin/bash]
"""


def propose(directory: Path) -> tuple[str, str]:
    """The file's text, and what it is for."""
    if (directory / "manage.py").exists():
        return _python(directory, "django", *_DJANGO), "a vagga.yaml for a Django project"
    if (module := _flask_module(directory)) is not None:
        run = f"python3 -m flask --app {module} run --debug"
        return _python(directory, "flask", run, "python3 -m pytest"), "a vagga.yaml for a Flask project"
    if (directory / "package.json").exists():
        return _node((directory / "package.json").read_text(errors="replace")), "a vagga.yaml for a Node project"
    return PLAIN, "a vagga.yaml to begin with"


_DJANGO: Final = ("python3 manage.py migrate --noinput && exec python3 manage.py runserver", "python3 manage.py test")


def _python(directory: Path, package: str, run: str, test: str) -> str:
    requirements = directory / "requirements.txt"
    names = set()
    if requirements.exists():
        names = {
            re.split(r"[\[<>=!~; ]", line.strip().lower())[0]
            for line in requirements.read_text(errors="replace").splitlines()
        }
    found = [NEEDED_LIBRARIES[name] for name in sorted(names & NEEDED_LIBRARIES.keys())]
    steps = ["!Debian bookworm"]
    if libraries := " ".join(run for run, _ in found).split():
        steps.append(f"!Install [{', '.join(libraries)}]")
    if headers := " ".join(build for _, build in found).split():
        steps.append(f"!BuildDeps [{', '.join(headers)}]")
    steps.append("!Py3Requirements requirements.txt" if requirements.exists() else f"!Py3Install [{package}]")
    if "pytest" in test and "pytest" not in names:
        steps.append("!Py3Install [pytest]")
    return _file(package, steps, {"run": ("Development server", run), "test": ("Run the tests", test)})


def _flask_module(directory: Path) -> str | None:
    for path in sorted(directory.glob("*.py")):
        if re.search(r"\bFlask\(", path.read_text(errors="replace")):
            return path.stem
    return None


def _node(package: str) -> str:
    """The scripts of package.json become commands; npm itself does not stay in the image."""
    try:
        described = json.loads(package)
    except ValueError:  # npm will say it better
        described = None
    scripts = described.get("scripts") if isinstance(described, dict) else None
    commands = {}
    for name, script in scripts.items() if isinstance(scripts, dict) else ():
        if not str(script).startswith("npm ") and re.fullmatch("[A-Za-z0-9_][A-Za-z0-9._-]*", name):
            commands[name] = (f"`{script}`", str(script))
    # Node looks for modules in the directories above a file, so one link serves all of /work.
    steps = ["!Debian bookworm", "!NpmDependencies", "!Sh ln -s /usr/lib/node_modules /node_modules"]
    return _file("node", steps, commands or {"node": ("An interactive Node", "node")})


def _file(container: str, steps: list[str], commands: dict[str, tuple[str, str]]) -> str:
    lines = ["# What this project needs to run. `vagga` lists what can be done here; `vagga COMMAND` does it."]
    lines += ["containers:", f"  {container}:", "    setup:", *(f"    - {step}" for step in steps), "", "commands:"]
    for name, (description, run) in commands.items():
        lines += [f"  {name}: !Command", f"    description: {json.dumps(description)}", f"    container: {container}"]
        lines.append(f"    run: {json.dumps(run)}")
    return "\n".join([*lines, ""])
