"""`vagga _new`: detect the kind of project in a directory and generate a vagga.yaml for it."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from packaging.specifiers import InvalidSpecifier, SpecifierSet

from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.manifests import parse_toml, table
from manor.vagga.inputs.node_project import INSTALL_SCRIPTS, NodeProject
from manor.vagga.inputs.python_project import LOCK_FILES, expanded_lines
from manor.vagga.steps.search_path import PATH

DEBIAN_PYTHONS: Final = {"3.11.2": "bookworm", "3.13.5": "trixie"}
DEBIAN_NODES: Final = {18: "bookworm", 20: "trixie"}
REQUIREMENTS_FILES: Final = (
    "requirements.txt", "requirements/dev.txt", "requirements/local.txt", "requirements/base.txt", "pyproject.toml",
)  # fmt: skip
SEARCH_DEPTH: Final = 3
NOT_SOURCE: Final = ("node_modules", "venv", "env", "vendor", "build", "dist", "tests", "docs", "examples")
NEEDED_LIBRARIES: Final = {  # Python packages that are compiled -> packages to run, packages to build
    "psycopg2": ("libpq5", "libpq-dev"),
    "psycopg": ("libpq5", "libpq-dev"),
    "mysqlclient": ("libmariadb3", "libmariadb-dev pkg-config"),
    "lxml": ("libxslt1.1", "libxslt1-dev"),
    "uwsgi": ("", "libpcre3-dev"),
}

PLAIN: Final = """\
# The project's containers and commands. `vagga` lists the commands; `vagga COMMAND` runs one.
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


class ProposedCommand(NamedTuple):
    description: str
    run: str | list[str]
    directory: str | None = None


class Proposal(NamedTuple):
    """A detected project: what it is, and its container's name, steps and options as YAML text."""

    description: str
    container: str
    steps: list[str]
    commands: dict[str, ProposedCommand]
    options: Sequence[str] = ()


def detect(directory: Path) -> Proposal | None:
    files = ProjectFiles(directory.resolve())
    return next(filter(None, (detector(files) for detector in (_dockerfile, _python, _go, _node))), None)


def propose(directory: Path) -> tuple[str, str]:
    """Return the text of a vagga.yaml, and a phrase that says what was detected."""
    found = detect(directory)
    return (render(found), f"a vagga.yaml for a {found.description}") if found else (PLAIN, "a minimal vagga.yaml")


def _dockerfile(files: ProjectFiles) -> Proposal | None:
    if (name := next(filter(files.exists, ("Dockerfile", "dockerfile", "Containerfile")), None)) is None:
        return None
    commands = {
        "run": ProposedCommand("Run the image's entrypoint", ["$image"]),
        "shell": ProposedCommand("Open a shell in the image, with the project at /work", ["/bin/sh"]),
    }
    return Proposal(name, "app", [f"!Dockerfile {name}"], commands)


def _python(files: ProjectFiles) -> Proposal | None:
    pyproject = parse_toml(files.text("pyproject.toml"), "pyproject.toml") if files.exists("pyproject.toml") else {}
    has_project = "project" in pyproject or "poetry" in table(pyproject, "tool")  # not only settings of linters
    candidates = [name for name in (*LOCK_FILES, *REQUIREMENTS_FILES) if has_project or name != "pyproject.toml"]
    source = next(filter(files.exists, candidates), None)
    kind, commands = _python_application(files.root)
    subdirectory = commands["run"].directory if commands else None
    if files.exists("package.json") or files.exists("go.mod"):
        if not commands or (subdirectory and not source):
            return None
    elif not (commands or source or files.exists("setup.py")):
        return None
    if subdirectory and not source:  # a monorepo may keep the dependencies beside the application
        source = next(
            filter(files.exists, (f"{subdirectory}/{name}" for name in LOCK_FILES + REQUIREMENTS_FILES)), None
        )
    listed = files.text(source) if source else ""
    if source and source.endswith(".txt"):
        with contextlib.suppress(ManorError):  # the build will report it
            listed = "\n".join(expanded_lines(source, files))
    pattern = r'(?m)^name = "([\w.-]+)"' if source and "lock" in source else r"(?m)(?:^|[\"'])([\w.-]+)"
    names = set(re.findall(pattern, listed.lower()))
    steps = _python_base(listed + "\n" + (files.text("pyproject.toml") if pyproject else ""))
    libraries = [NEEDED_LIBRARIES[name] for name in sorted(names & NEEDED_LIBRARIES.keys())]
    for column, step in enumerate(("!Install", "!BuildDeps")):
        if packages := dict.fromkeys(name for row in libraries for name in row[column].split()):
            steps.append(f"{step} [{', '.join(packages)}]")
    commands.setdefault("test", ProposedCommand("Run the tests", ["python3", "-m", "pytest"]))
    commands["python"] = ProposedCommand("Run Python", ["python3"])
    # Missing tools come first, so that the project's pinned versions win over their dependencies.
    if tools := [tool for tool in ("uvicorn", "pytest") if tool in str(commands) and tool not in names]:
        steps.append(f"!Py3Install [{', '.join(tools)}]")
    unlisted = "'-e .'" if files.exists("setup.py") else kind.lower()
    steps.append(f"!Py3Requirements {_scalar(source)}" if source else f"!Py3Install [{unlisted}]")
    return Proposal(f"{kind} project", kind.lower(), steps, commands)


def _python_application(root: Path) -> tuple[str, dict[str, ProposedCommand]]:
    """Find a web application, and return its framework and commands."""
    sources = sorted(source_files(root, ".py"), key=lambda path: (len(path.parts), path.name != "manage.py", path))
    for path in sources:
        if path.name == "manage.py":
            directory = os.path.dirname(path) or None
            run = "python3 manage.py migrate --noinput && exec python3 manage.py runserver"
            return "Django", {
                "run": ProposedCommand("Development server", run, directory),
                "test": ProposedCommand("Run the tests", "python3 manage.py test", directory),
                "manage": ProposedCommand("Run manage.py", ["python3", "manage.py"], directory),
            }
        text = decode_text((root / path).read_bytes())
        top = next((above for above in path.parents if not (root / above / "__init__.py").exists()), Path())
        if top.parts and re.search(rf"(?m)^(from|import) (\.|{re.escape(top.name)}\b)", text):  # a namespace package
            top = top.parent
        module = ".".join(path.relative_to(top).with_suffix("").parts).removesuffix(".__init__")
        directory = str(top) if top.parts else None
        if found := re.search(r"(?m)^(\w+)(?:: *[\w.]+)? *= *(?:fastapi\.)?FastAPI\(", text):
            words = ["python3", "-m", "uvicorn", f"{module}:{found[1]}", "--reload"]
            return "FastAPI", {"run": ProposedCommand("Development server", words, directory)}
        if re.search(r"\bFlask\(", text):
            run = f"python3 -m flask --app {shlex.quote(module)} run --debug"
            return "Flask", {"run": ProposedCommand("Development server", run, directory)}
    return "Python", {}


def _python_base(text: str) -> list[str]:
    """Choose the first Debian release whose Python the project accepts, else an official Python image."""
    wanted = SpecifierSet(">=3.12" if re.search(r"(?i)\bdjango *[=>~]= *[6-9]", text) else "")
    for declared in re.findall(r"(?m)^(?:requires-)?python *= *[\"']([^\"']+)", text):
        with contextlib.suppress(InvalidSpecifier):
            wanted &= declared.replace("^", ">=")
    for version in wanted.filter([*DEBIAN_PYTHONS, *(f"3.{minor}.99" for minor in (*range(14, 7, -1), 15))]):
        if version in DEBIAN_PYTHONS:
            return [f"!Debian {DEBIAN_PYTHONS[version]}"]
        return [f"!Image docker://python:{version.removesuffix('.99')}", "!PipConfig { python-exe: python3 }"]
    return ["!Debian trixie"]


def _go(files: ProjectFiles) -> Proposal | None:
    if not files.exists("go.mod"):
        return None
    steps = ["!Debian trixie", "!Install [golang-go, gcc, libc6-dev, git, ca-certificates]", "!Env { GOPATH: /go }"]
    steps += [f"!Depends {name}" for name in ("go.mod", "go.sum") if files.exists(name)]
    steps.append("!Sh go mod download  # and a newer toolchain, if go.mod asks for one")
    commands = {
        "test": ProposedCommand("Run the tests", ["go", "test", "./..."]),
        "go": ProposedCommand("Run the go tool", ["go"]),
    }
    for path in source_files(files.root, ".go"):
        if re.search(r"(?m)^func main\(", decode_text((files.root / path).read_bytes())):
            commands["run"] = ProposedCommand("Build and run the program", ["go", "run", f"./{os.path.dirname(path)}"])
            break
    options = [
        "environ: { GOPATH: /go, GOCACHE: /cache/build, GOTMPDIR: /cache }",
        "volumes: { /cache: !CacheDir go, /go: !Snapshot {} }",
    ]
    return Proposal("Go project", "go", [*steps, "!EnsureDir /go"], commands, options)


def _node(files: ProjectFiles) -> Proposal | None:
    """The scripts of package.json and of its workspaces become commands."""
    if not files.exists("package.json"):
        return None
    commands = {"node": ProposedCommand("Run Node", "node")}
    try:
        project = NodeProject(files, "package.json")
    except ManorError:  # the build will report it
        return Proposal("Node project", "node", [*_node_base(""), "!NpmDependencies"], commands)
    for directory in (".", *project.workspaces):
        scripts = table(project.manifests[directory], "scripts")
        for name in (name for name in scripts if name not in INSTALL_SCRIPTS):
            parts = [str(scripts[key]) for key in (f"pre{name}", name, f"post{name}") if key in scripts]
            script = " && ".join(f"({part})" for part in parts) if len(parts) > 1 else parts[0]
            called = re.sub(r"[^A-Za-z0-9._]+", "-", f"{os.path.basename(directory)}-{name}").lstrip(".-")
            if called and script:
                commands.setdefault(called, ProposedCommand(f"`{scripts[name]}`", script, directory))
    steps = _node_base(str(table(project.manifests["."], "engines").get("node", "")))
    used = {name for command in commands.values() for name in re.findall(r"\b(np[mx]|pnpm|yarn)\b", str(command.run))}
    if used & {"npm", "npx"} and steps[0].startswith("!Debian"):
        steps.append("!Install [npm]  # the scripts call it")
    if project.manager.name in used - {"npm"}:
        steps.append(f"!NpmInstall [{project.manager.package}]")
    options = [f"environ: {{ HOME: /tmp, PATH: {json.dumps(f'node_modules/.bin:{PATH}')} }}"]
    return Proposal("Node project", "node", [*steps, "!NpmDependencies"], commands, options)


def _node_base(engines: str) -> list[str]:
    """Choose by the lowest major version in `engines.node`."""
    lowest, newest = min(map(int, re.findall(r"(?<![0-9.<])[0-9]{1,3}", engines)), default=0), max(DEBIAN_NODES)
    is_open_ended = ">" in engines and "<" not in engines
    major = newest if not lowest or (is_open_ended and lowest < newest) else lowest
    return [f"!Debian {DEBIAN_NODES[major]}" if major in DEBIAN_NODES else f"!Image docker://node:{major}"]


def source_files(root: Path, suffix: str) -> Iterator[Path]:
    for directory, names, files in os.walk(root):
        inner = Path(directory).relative_to(root)
        deeper = names if len(inner.parts) < SEARCH_DEPTH else []
        names[:] = sorted(name for name in deeper if name[0] != "." and name not in NOT_SOURCE)
        yield from (inner / name for name in sorted(files) if name.endswith(suffix) and (root / inner / name).is_file())


def _scalar(text: str) -> str:
    return text if re.fullmatch(r"[\w./][\w./-]*", text) else json.dumps(text, ensure_ascii=False)


def render(proposal: Proposal, more_containers: Mapping[str, Sequence[str]] = {}) -> str:
    """Format a proposal as vagga.yaml, with further containers given by their steps."""
    _, container, steps, commands, options = proposal
    lines = [PLAIN.partition("\n")[0], "containers:"]
    for name, setup in {container: steps, **more_containers}.items():
        lines += [f"  {name}:", "    setup:", *(f"    - {step}" for step in setup)]
        lines += [f"    {option}" for option in options if name == container]
    lines += ["", "commands:"]
    for name, (description, run, directory) in commands.items():
        lines += [f"  {name}: !Command", f"    description: {json.dumps(description, ensure_ascii=False)}"]
        lines += [f"    container: {container}", *([f"    work-dir: {_scalar(directory)}"] if directory else [])]
        lines.append(f"    run: {json.dumps(run, ensure_ascii=False)}")
    return "\n".join([*lines, ""])
